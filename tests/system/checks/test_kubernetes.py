"""Runs the commands in docs/operations/kubernetes.md on a real Kubernetes cluster, along with typical operator mistakes.

    A3_KUBE_CONTEXT=test A3_IMAGE=a3-store tests/system/run kubernetes

A3_KUBE_CONTEXT names a test cluster. That cluster needs the image A3_IMAGE, built from the
Dockerfile. This machine needs kubectl and helm, and must reach its services and pods, and use its DNS. The default storage class
must allow expansion. Each case creates a namespace of its own, and deletes it. Together they take about twenty minutes,
and claim more than twenty volumes.
"""

import collections
import contextlib
import http.client
import json
import os
import pathlib
import re
import shlex
import socket
import ssl
import subprocess
import threading
import time
import urllib.parse
import uuid
from collections.abc import Iterator
from typing import Any

import pytest
from cluster import ROOT, Failed, Skipped, check, run, say, wait_until
from pages import difference, sections
from release import COMMITS, PREVIOUS, RELEASED

pytestmark = pytest.mark.no_program

CREATE_OLDEST_SECRET = f"kubectl apply -f '{RELEASED}/0.3.0/chart-ca.yaml'"
PAGE = pathlib.Path(ROOT, "docs", "operations", "kubernetes.md")
# These sections have their own test cases. The `life` case runs all the others.
APART = VOLUMES, UNDO, NEW_CA = "Larger volumes", "Undoing a mistake", "Rotating the CA"
UPGRADE = "helm upgrade a3 packaging/helm --reuse-values --wait"
CA = "kubectl get secret a3-ca -o jsonpath='{.data}'"
PODS = "kubectl get pods -l app.kubernetes.io/component=node -o jsonpath='{.items[*].metadata.uid}'"
CLIENTS = 4
# How long a client waits between requests and before a retry, in seconds.
PAUSE = 0.05


class Shell:
    """Runs commands in a directory that links to `packaging/`, with kubectl set to the test's namespace."""

    def __init__(self, folder: pathlib.Path, context: str, image: str) -> None:
        self.folder, self.image, self.namespace = folder, image, f"a3-check-{uuid.uuid4().hex[:6]}"
        (folder / "packaging").symlink_to(pathlib.Path(ROOT, "packaging"))
        (folder / "config").write_text(run("kubectl", "config", "view", "--minify", "--flatten", "--context", context))
        self.run(f"kubectl create namespace {self.namespace} && kubectl config set-context --current --namespace {self.namespace}")
        self.run(f"kubectl label namespace {self.namespace} pod-security.kubernetes.io/enforce=restricted")
        self.sections = sections(PAGE)
        self.examples = [
            example
            for heading, examples in self.sections.items()
            for example in examples
            if heading not in APART and "docker " not in example.command
        ]

    def run(self, command: str) -> str:
        env = {**os.environ, "KUBECONFIG": str(self.folder / "config")}
        done = subprocess.run(
            ["bash", "-c", command], cwd=self.folder, env=env, input="", capture_output=True, text=True, check=False, timeout=600
        )
        if done.returncode:
            raise Failed(f"{command}\nended with {done.returncode}:\n{done.stdout}{done.stderr}")
        return done.stdout

    def refuses(self, command: str, reason: str) -> str:
        printed = self.run(f"! {{ {command}; }} 2>&1")
        check(reason in printed, f"{command} is refused: {reason if reason in printed else printed}")
        return printed

    def type_section(self, heading: str) -> None:
        self.run("\n".join(f"{{ {example.command}\n}} || exit" for example in self.sections[heading]))
        say(f"  ok  {heading}")

    def old_chart(self) -> str:
        """Unpacks the previous release's chart and returns its path."""
        self.run(f"git -C '{ROOT}' archive --prefix old/ {COMMITS[PREVIOUS]} packaging/helm grafana | tar -x")
        return "old/packaging/helm"

    def type_until(self, last: str, more: str = "") -> None:
        """Runs the page's examples up to the one that contains `last`, and appends the options in `more` to that one."""
        while True:
            example, begin = self.examples.pop(0), time.monotonic()
            command = re.sub(r"registry\.example/a3-store:[\d.]+", self.image, example.command).replace(".default.", f".{self.namespace}.")
            printed = self.run(command + more if last in command else command)
            if example.output and (place := difference(example.output, printed, {})):
                raise Failed(f"{example.place}: {place}")
            say(f"  ok  {time.monotonic() - begin:3.0f} s  {example.command.splitlines()[0]}")
            if last in command:
                return

    def has_members(self, count: int) -> None:
        def is_settled() -> bool:
            try:
                pods = json.loads(self.run("kubectl get pods -l app.kubernetes.io/component=node -o json"))["items"]
                ready = [pod for pod in pods if pod["status"].get("containerStatuses", [{}])[0].get("ready")]
                if any(pod["status"]["containerStatuses"][0]["restartCount"] for pod in ready):
                    say("      a container has restarted")
                    return False
                self.run("kubectl exec a3-0 -- a3 status && { kubectl exec a3-0 -- a3 change; [ $? = 3 ]; }")
                return len(pods) == len(ready) == count == len(Caller(self).ask("GET", "/cluster")[1]["members"])
            except Failed:
                return False

        wait_until(f"all {count} pods are healthy members, and none has crashed", is_settled, 240, every=2)
        say(f"  ok  {count} members")


class Caller:
    """An HTTPS client for the Kubernetes service or for a single address."""

    def __init__(self, shell: Shell, host: str = "", token: str = "") -> None:
        context = ssl.create_default_context(cafile=shell.folder / "ca.pem")
        self.connection = http.client.HTTPSConnection(host or f"a3.{shell.namespace}.svc", 8001, timeout=5, context=context)
        self.token = token or (shell.folder / "shop.token").read_text().strip()

    def ask(self, method: str, path: str, body: str | None = None, request: str = "") -> tuple[int, Any]:
        headers = {"Authorization": f"Bearer {self.token}", **({"Idempotency-Key": request} if request else {})}
        try:
            self.connection.request(method, path, body, headers)
            reply = self.connection.getresponse()
            text = reply.read()
            return reply.status, json.loads(text) if reply.headers.get("Content-Type", "").endswith(("/json", "+json")) else text
        except (OSError, http.client.HTTPException) as problem:
            self.connection.close()
            return 0, repr(problem)


class Load:
    """Clients that increment one counter and store new keys, retrying each failed request once. Another thread polls each pod
    for its cluster ID."""

    def __init__(self, shell: Shell) -> None:
        self.shell, self.stopped = shell, threading.Event()
        self.sums: list[int] = []
        self.stored: list[str] = []
        self.repeated: list[str] = []
        self.failed: list[str] = []
        self.clusters: set[str] = set()
        self.threads = [threading.Thread(target=work, daemon=True) for work in (self.watch, *[self.work] * CLIENTS)]
        for thread in self.threads:
            thread.start()

    def send(self, caller: Caller, *request: Any) -> Any:
        status, body = caller.ask(*request)
        if 200 <= status < 300:
            return body
        self.repeated.append(str(status or body))
        time.sleep(PAUSE)
        retry_status, retry_body = caller.ask(*request)
        if 200 <= retry_status < 300:
            return retry_body
        self.failed.append(f"{time.strftime('%X')} {request[:2]}: {status} {body}, then {retry_status} {retry_body}")
        return None

    def work(self) -> None:
        caller = Caller(self.shell)
        while not self.stopped.wait(PAUSE):
            name = uuid.uuid4().hex
            if receipt := self.send(caller, "PATCH", "/kv/counter?add=1&timeout=4s", None, name):
                self.sums.append(receipt["value"])
            if self.send(caller, "PUT", f"/kv/load/{name}?ttl=1d&timeout=4s", name):
                self.stored.append(f"load/{name}")
            # New connections spread over all pods.
            if name.startswith("00"):
                caller.connection.close()

    def watch(self) -> None:
        while not self.stopped.wait(1):
            for address in socket.gethostbyname_ex(f"a3-nodes.{self.shell.namespace}.svc")[2]:
                status, index = Caller(self.shell, address).ask("GET", "/")
                if status == 200 and index["cluster_id"]:
                    self.clusters.add(index["cluster_id"])

    def prove(self) -> None:
        check(all(thread.is_alive() for thread in self.threads), "the clients kept running throughout")
        self.stopped.set()
        for thread in self.threads:
            thread.join()
        requests, repeated = len(self.sums) + len(self.stored), dict(collections.Counter(self.repeated))
        check(not self.failed, f"{requests:,} writes; retried: {repeated}; failed twice: {self.failed[:5]}")
        counter = int(Caller(self.shell).ask("GET", "/kv/counter?consistency=linearizable")[1])
        check(sorted(self.sums) == list(range(1, counter + 1)), f"each increment was applied exactly once: {counter:,}")
        keys = {json.loads(line).get("key") for line in Caller(self.shell).ask("GET", "/export")[1].splitlines()}
        check(keys >= set(self.stored), "every acknowledged key is present")
        check(len(self.clusters) == 1, "there was never a second cluster")


def changes(shell: Shell) -> None:
    load = Load(shell)
    shell.type_until("rollout status")
    shell.run("kubectl delete pod a3-1")
    shell.has_members(3)
    shell.type_until("replicas=5")
    shell.has_members(5)
    shell.type_until("replicas=3")
    shell.has_members(3)
    shell.run("helm upgrade a3 packaging/helm --reuse-values --set replicas=4 --wait")
    shell.has_members(4)
    shell.type_until("delete pod a3-0")
    shell.has_members(4)
    load.prove()


def disaster(shell: Shell) -> None:
    revoked = shell.run("kubectl exec a3-0 -- a3 token create leaked --admin").strip()
    shell.run("kubectl exec a3-0 -- a3 token revoke leaked")
    before = Caller(shell).ask("GET", "/export")
    shell.type_until("backup.claim=a3-backups")
    shell.run("helm upgrade a3 packaging/helm --reuse-values --set backup.schedule='* * * * *'")
    succeeded = "kubectl get cronjob a3-backup -o jsonpath='{.status.lastSuccessfulTime}'"
    wait_until("a scheduled backup succeeds", lambda: shell.run(succeeded), 180, every=2)
    shell.type_until("kubectl logs job/restore")
    shell.has_members(5)
    check(before[0] == 200 and Caller(shell).ask("GET", "/export") == before, "the old token reads every key, ETag and expiry time")
    status, problem = Caller(shell, token=revoked).ask("GET", "/kv/name")
    check(status == 401 and "revoked" in problem["detail"], "the revoked token stays revoked")


@contextlib.contextmanager
def namespace(folder: pathlib.Path) -> Iterator[Shell]:
    if not os.environ.get("A3_KUBE_CONTEXT"):
        raise Skipped("A3_KUBE_CONTEXT is not set to a test cluster")
    shell = Shell(folder, os.environ["A3_KUBE_CONTEXT"], os.environ.get("A3_IMAGE", "a3-store"))
    try:
        yield shell
    except Failed:
        say(shell.run("kubectl get pods -o wide; kubectl logs -l app.kubernetes.io/name=a3 --prefix --tail 15 || true"))
        raise
    finally:
        shell.run(f"kubectl delete namespace {shell.namespace} --wait=false")


def test_life(tmp_path: pathlib.Path) -> None:
    """Restarts and scales the cluster under write load, then deletes all volumes and restores from a backup."""
    with namespace(tmp_path) as shell:
        shell.type_until("curl")
        changes(shell)
        disaster(shell)
        # Without the Prometheus Operator, Kubernetes does not know these kinds of objects.
        has_operator = "servicemonitors" in shell.run("kubectl api-resources")
        shell.type_until("monitoring.alerts", more="" if has_operator else " --set monitoring.serviceMonitor=false,monitoring.alerts=false")
        scraper = Caller(shell, token=(shell.folder / "token").read_text().strip())
        check(scraper.ask("GET", "/metrics")[0] == 200 and not shell.examples, "the Prometheus token works, and every example has run")


def test_rendered(tmp_path: pathlib.Path) -> None:
    """Rendering the chart again does not replace the CA, even one created by the 0.3.0 chart."""
    with namespace(tmp_path) as shell:
        apply = "helm template a3 packaging/helm --set image=unused --show-only templates/ca.yaml | kubectl apply -f -"
        for first in (apply, CREATE_OLDEST_SECRET):
            ca = shell.run(f"{first} >&2 && {CA}")
            for options in ("", " --server-side --force-conflicts"):
                shell.refuses(apply + options, "field is immutable")
            check(shell.run(CA) == ca, f"the CA created by {first} is unchanged")
            shell.run("kubectl delete secret a3-ca")


def test_new_ca(tmp_path: pathlib.Path) -> None:
    """A rotated CA survives a rollback, and an upgrade refuses to regenerate a deleted CA."""
    with namespace(tmp_path) as shell:
        shell.type_until("curl")
        old_token = Caller(shell).token
        shell.type_section(NEW_CA)
        shell.run(f"{UPGRADE} && helm rollback a3 1 --wait && kubectl delete pod a3-1 a3-2")
        shell.has_members(3)
        shell.run("for pod in 0 1 2; do kubectl exec a3-$pod -- cat /etc/a3/cluster.pem | cmp - new.pem || exit; done")
        statuses = [Caller(shell, token=token).ask("GET", "/kv/name")[0] for token in ("", old_token)]
        check(statuses == [200, 401], f"after a rollback and two restarts, only the new token works: {statuses}")
        shell.run("kubectl delete secret a3-ca")
        shell.refuses(UPGRADE, "a3-ca is missing")


def test_old_chart(tmp_path: pathlib.Path) -> None:
    """A Helm release of the previous chart, whose CA dates from 0.3.0, can be upgraded with its existing values and rolled back."""
    with namespace(tmp_path) as shell:
        shell.run(CREATE_OLDEST_SECRET)
        # Helm adopts only objects that are marked as its own.
        shell.run("kubectl label secret a3-ca app.kubernetes.io/managed-by=Helm")
        shell.run(f"kubectl annotate secret a3-ca meta.helm.sh/release-name=a3 meta.helm.sh/release-namespace={shell.namespace}")
        shell.run(f"helm install a3 {shell.old_chart()} --set image={shell.image},storage.size=1.5Gi --wait")
        del shell.examples[0]
        shell.type_until("curl")
        for command in (UPGRADE, "helm rollback a3 1 --wait"):
            shell.run(f"{command} && kubectl rollout status statefulset a3")
            shell.has_members(3)
            check(Caller(shell).ask("GET", "/kv/name") == (200, b"anas"), f"the certificate and the token work after {command}")


def test_sizes(tmp_path: pathlib.Path) -> None:
    """Volumes can be expanded, and the release can be upgraded after `kubectl scale`."""
    with namespace(tmp_path) as shell:
        shell.type_until("curl")
        pods = shell.run(PODS)
        for value in ("size=20Gi", "className=other"):
            shell.refuses(f"{UPGRADE} --set storage.{value}", "#larger-volumes")
        shell.type_section(VOLUMES)
        check(shell.run(PODS) == pods, "no pod has restarted")
        shell.run("kubectl scale statefulset a3 --replicas 4")
        shell.has_members(4)
        check(
            shell.run("kubectl get pvc -o jsonpath='{..requests.storage}'").split() == ["20Gi"] * 4, "old and new claims have the new size"
        )
        shell.refuses(UPGRADE, "--set replicas=4")
        shell.run(f"{UPGRADE} --set replicas=4")
        if not shell.run("helm version --short").startswith("v3"):
            advice = shell.refuses(f"{UPGRADE} --set replicas=3", "upgrade again: ")
            shell.run(advice.partition("upgrade again: ")[2].splitlines()[0])
        shell.has_members(4)
        check(len(json.loads(shell.run("helm history a3 -o json"))) == 3, "the rejected upgrades left no Helm revisions")
        shell.run(f"{UPGRADE} --set replicas=3")
        shell.has_members(3)


def test_majority(tmp_path: pathlib.Path) -> None:
    """The last remaining pod of three is removed from the service until the others return."""
    with namespace(tmp_path) as shell:
        shell.type_until("curl")
        token = shell.run("kubectl exec a3-0 -- a3 token create prometheus --metrics").strip()
        shell.run("kubectl scale statefulset a3 --replicas 1 && kubectl wait --for=condition=Ready=false pod/a3-0 --timeout 3m")
        shell.run("kubectl scale statefulset a3 --replicas 2")

        def peers() -> int:
            address = shell.run("kubectl get pod a3-1 --ignore-not-found -o jsonpath='{.status.podIP}'")
            return str(Caller(shell, address, token).ask("GET", "/metrics")[1]).count("a3_mesh_peer_connected{") if address else 0

        wait_until("the restarted pod reports the absent member, which A3NodeMissing relies on", lambda: peers() == 2, 180, every=2)
        shell.run("kubectl scale statefulset a3 --replicas 3")
        shell.has_members(3)


def test_undo(tmp_path: pathlib.Path) -> None:
    """A prefix is restored from a backup exactly once, and no other key changes."""
    with namespace(tmp_path) as shell:
        special_key = 'odd "\\$(A3_HOST)'
        paths = [f"/kv/{urllib.parse.quote(key)}" for key in ("config/deleted", "config/changed", "orders/1", special_key)]

        def write(value: str) -> None:
            check(all(Caller(shell).ask("PUT", path, value)[0] in (200, 201) for path in paths), f"all keys are set to '{value}'")

        def values() -> str:
            return " ".join(
                body.decode() if status == 200 else str(status) for status, body in (Caller(shell).ask("GET", path) for path in paths)
            )

        shell.type_until("curl")
        write("old")
        shell.run(f"kubectl apply -f packaging/backup-claim.yaml && {UPGRADE} --set backup.claim=a3-backups")
        shell.run("kubectl create job night --from=cronjob/a3-backup && kubectl wait --for=condition=complete job/night --timeout 3m")
        write("new")
        Caller(shell).ask("DELETE", paths[0])
        preview, restore = (example.command for example in shell.sections[UNDO])
        say(shell.run(preview))
        shell.refuses(restore.removesuffix(" --yes"), "--yes")
        shell.refuses(restore.replace(" a3 ", " a3/absent "), "/backups/absent")
        check(values() == "404 new new new", "the preview and the rejected commands change nothing")
        say(shell.run(restore))
        check(values() == "old old new new", "only the prefix is restored")
        on_terminal = shlex.join(["packaging/restore", "-n", shell.namespace, "a3", "--prefix", special_key, "--overwrite"])
        shell.run(f"echo y | script -qec {shlex.quote(on_terminal)} /dev/null")
        check(values() == "old old new old", "the script asks for confirmation in a terminal, and accepts special characters in a prefix")
        write("later")
        shell.run(f"{UPGRADE} && helm rollback a3 --wait")
        check(
            values() == "later later later later" and "restore" not in shell.run("kubectl get jobs"),
            "an upgrade or rollback does not repeat the restore",
        )
