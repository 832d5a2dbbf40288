"""Tests OpenTofu with concurrent runs, an outage, and large or destroyed states. `reader` must have followed the recipe already."""

import base64
import json
import os
import time

from cluster import Client, Node, check, wait_until

from recipes.reader import Reader

PAGE = "terraform-state.md"
# These sections run in the same shell as the first section.
LATER = LOCKS, WORKSPACES, EXISTING, DESTROYED = "Locks", "Workspaces", "Migrating existing state", "Restoring lost state"
OUTAGE_SECONDS = 8
STATE = "terraform/shop"
APPLY = "apply -auto-approve -no-color"
LARGE_BYTES = 20 << 20
# If the named pipe `gate` exists, a run holds its lock until the test opens that pipe.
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
    """Starts a run that blocks partway through `apply`, and returns its lock."""
    prepare(reader, name)
    os.mkfifo(reader.home / name / "gate")
    start(reader, name)
    wait_until(f"the run `{name}` has started applying", (reader.home / name / "arrived").exists, 60)
    return dict(node.get(STATE + ".tflock").json())


def last_run(node: Node) -> str:
    return str(node.get(STATE, consistency="linearizable").json()["outputs"]["run"]["value"])


def two_at_once(reader: Reader, node: Node) -> None:
    lock = hold(reader, node, "first")
    prepare(reader, "second")
    code, printed = reader.type(f"tofu -chdir=second {APPLY} -var run=second -lock-timeout=1s")
    is_named = bool(code) and lock["ID"] in printed and lock["Who"] in printed
    check(is_named, f"a second run times out and reports who holds the lock {'' if is_named else printed}".rstrip())
    start(reader, "second")
    wait_until("the second run waits for the lock", lambda: "Acquiring state lock" in reader.type("cat second/log")[1], 60)
    reader.must(": > first/gate; wait $first && wait $second")
    check(last_run(node) == "second", "with a longer timeout, the second run proceeds once the first has finished")


def broken_lock(reader: Reader, node: Node) -> None:
    lock = hold(reader, node, "slow")
    prepare(reader, "next")
    reader.must(f"tofu -chdir=next force-unlock -force {lock['ID']}")
    reader.must(f"tofu -chdir=next {APPLY} -var run=next")
    version = node.get(STATE, consistency="linearizable").version
    code, printed = reader.type(": > slow/gate; wait $slow || { cat slow/log; false; }")
    is_kept = node.get(STATE, consistency="linearizable").version == version and last_run(node) == "next"
    check(code and "409" in printed and is_kept, "after force-unlock, the first run cannot overwrite the state of the second")
    check((reader.home / "slow" / "errored.tfstate").exists(), "the rejected run saves its state to a local file")


def unlock_by_id(reader: Reader, node: Node) -> None:
    node.ask("LOCK", f"/tfstate/{STATE}", b'{"ID":"crashed"}')
    code, printed = reader.type(f"ID=earlier; {reader.examples(PAGE)[LOCKS][0].command}")
    check(code and "423" in printed and is_locked(node), "the documented command leaves a lock with a different ID in place")
    reader.must("ID=crashed")
    reader.follow(PAGE, LOCKS)
    check(not is_locked(node), "the documented command removes the lock with the given ID")
    is_taken = node.ask("LOCK", f"/tfstate/{STATE}", b'{"ID":"crashed"}').ok
    node.ask("UNLOCK", f"/tfstate/{STATE}")
    check(is_taken and not is_locked(node), "an UNLOCK without a body, as Terraform sends it, removes any lock")


def is_locked(node: Node) -> bool:
    return bool(node.get(STATE + ".tflock", consistency="linearizable").status != 404)


def outage(reader: Reader, node: Node) -> None:
    hold(reader, node, "patient")
    node.kill()
    reader.must(": > patient/gate")
    time.sleep(OUTAGE_SECONDS)
    node.start().wait_ready()
    reader.must("wait $patient || { cat patient/log; false; }")
    check(last_run(node) == "patient" and not is_locked(node), f"a run saves its state and unlocks after an outage of {OUTAGE_SECONDS} s")


def workspaces(reader: Reader, node: Node) -> None:
    code, printed = reader.type("tofu workspace new staging")
    check(code and "not supported" in printed, "the backend does not support workspaces")
    before = node.get(STATE)
    reader.follow(PAGE, WORKSPACES)
    is_independent = node.get("terraform/staging/shop").json()["lineage"] != before.json()["lineage"]
    check(is_independent and node.get(STATE).version == before.version, "a different key holds an independent state")


def existing_state(reader: Reader, node: Node) -> None:
    state = node.get(STATE).json() | {"outputs": {"run": {"type": "string", "value": "x" * (2 << 20)}}}
    (reader.home / "old.tfstate").write_text(json.dumps(state))
    node.ask("DELETE", f"/tfstate/{STATE}")
    reader.follow(PAGE, EXISTING)
    check(len(last_run(node)) == 2 << 20, "an existing state of 2 MiB can be migrated")


def destroyed_state(reader: Reader, node: Node) -> None:
    saved = node.get(STATE).body
    reader.must(f"own=$A3_TOKEN; A3_TOKEN={Client.token or 'unused'}; a3 backup --cluster backups")
    for accident in ("tofu destroy -auto-approve", f"a3 delete {STATE} --consistency linearizable"):
        other = node.ask("POST", "/tfstate/terraform/staging/shop", b"{}").version
        reader.must(accident)
        reader.follow(PAGE, DESTROYED)
        is_restored = node.ask("GET", f"/tfstate/{STATE}").body == saved
        check(is_restored and node.get("terraform/staging/shop").version == other, f"after `{accident}`, only that state is restored")
    reader.must("A3_TOKEN=$own")


def large_state(reader: Reader) -> None:
    prepare(reader, "large", 'output "text" {\n  value = file("text")\n  sensitive = true\n}\n')
    text = base64.b64encode(os.urandom(LARGE_BYTES * 3 // 4)).decode()
    (reader.home / "large" / "text").write_text(text)
    reader.must(f"tofu -chdir=large {APPLY}")
    state = json.loads(reader.must("tofu state pull 2> /dev/null"))
    check(state["outputs"]["text"]["value"] == text, "a 20 MiB state can be written, and read back from another directory")


def encrypted_state(reader: Reader, node: Node) -> None:
    reader.must(f"a3 delete {STATE} --consistency linearizable")
    prepare(reader, "secret", CONFIGURATION + ENCRYPTION)
    reader.must(f"tofu -chdir=secret {APPLY} -var run=hidden")
    is_encrypted = "encrypted_data" in node.get(STATE, consistency="linearizable").json()
    check(is_encrypted and "hidden" in reader.must("tofu -chdir=secret output run"), "an encrypted state can be written and read back")
