"""Runs of OpenTofu that meet at one state, and a large state. The reader has followed the recipe before."""

import base64
import json
import os

from cluster import Node, check, wait_until

from recipes.reader import Reader

STATE = "terraform/shop"
APPLY = "apply -auto-approve -no-color"
LARGE_BYTES = 20 << 20
# A run with the file `gate` keeps its lock until that pipe is opened.
CONFIGURATION = """
variable "run" {}
resource "terraform_data" "example" {
  triggers_replace = var.run
  provisioner "local-exec" { command = "if [ -p gate ]; then touch arrived; cat gate; fi" }
}
output "run" { value = var.run }
"""
ENCRYPTION = """
terraform {
  encryption {
    key_provider "pbkdf2" "test" { passphrase = "a passphrase for this test" }
    method "aes_gcm" "test" { keys = key_provider.pbkdf2.test }
    state { method = method.aes_gcm.test }
  }
}
"""


def prepare(reader: Reader, name: str, configuration: str = CONFIGURATION) -> None:
    (reader.home / name).mkdir()
    (reader.home / name / "main.tf").write_text(configuration)
    reader.must(f"cp backend.tf {name} && tofu -chdir={name} init")


def start(reader: Reader, name: str) -> None:
    reader.must(f"tofu -chdir={name} {APPLY} -var run={name} -lock-timeout=2m > {name}/log 2>&1 & {name}=$!")


def hold(reader: Reader, node: Node, name: str) -> dict[str, str]:
    """Starts a run that stops in the middle of its work, and returns its lock."""
    prepare(reader, name)
    os.mkfifo(reader.home / name / "gate")
    start(reader, name)
    wait_until(f"the run {name} is at work", (reader.home / name / "arrived").exists, 60)
    return dict(node.get(STATE + ".tflock").json())


def last_run(node: Node) -> str:
    return str(node.get(STATE, consistency="linearizable").json()["outputs"]["run"]["value"])


def two_at_once(reader: Reader, node: Node) -> None:
    lock = hold(reader, node, "first")
    prepare(reader, "second")
    code, printed = reader.type(f"tofu -chdir=second {APPLY} -var run=second -lock-timeout=1s")
    is_named = bool(code) and lock["ID"] in printed and lock["Who"] in printed
    check(is_named, f"a second run fails at its timeout, and names the holder {'' if is_named else printed}".rstrip())
    start(reader, "second")
    wait_until("the second run waits", lambda: "Acquiring state lock" in reader.type("cat second/log")[1], 60)
    reader.must(": > first/gate; wait $first && wait $second")
    check(last_run(node) == "second", "with a longer timeout it waits, and runs after the first")


def broken_lock(reader: Reader, node: Node) -> None:
    lock = hold(reader, node, "slow")
    prepare(reader, "next")
    reader.must(f"tofu -chdir=next force-unlock -force {lock['ID']}")
    reader.must(f"tofu -chdir=next {APPLY} -var run=next")
    version = node.get(STATE, consistency="linearizable").version
    code, printed = reader.type(": > slow/gate; wait $slow || { cat slow/log; false; }")
    is_kept = node.get(STATE, consistency="linearizable").version == version and last_run(node) == "next"
    check(code and "409" in printed and is_kept, "after force-unlock, the first run cannot overwrite the state of the second")
    check((reader.home / "slow" / "errored.tfstate").exists(), "it saves its own state in a file")


def large_state(reader: Reader) -> None:
    prepare(reader, "large", 'output "text" {\n  value = file("text")\n  sensitive = true\n}\n')
    text = base64.b64encode(os.urandom(LARGE_BYTES * 3 // 4)).decode()
    (reader.home / "large" / "text").write_text(text)
    reader.must(f"tofu -chdir=large {APPLY}")
    state = json.loads(reader.must("tofu state pull 2> /dev/null"))
    check(state["outputs"]["text"]["value"] == text, "a state of 20 MiB is written, and read in another directory")


def encrypted_state(reader: Reader, node: Node) -> None:
    reader.must(f"a3 delete {STATE} --consistency linearizable")
    prepare(reader, "secret", CONFIGURATION + ENCRYPTION)
    reader.must(f"tofu -chdir=secret {APPLY} -var run=hidden")
    is_encrypted = "encrypted_data" in node.get(STATE, consistency="linearizable").json()
    check(is_encrypted and "hidden" in reader.must("tofu -chdir=secret output run"), "an encrypted state is written and read")
