"""Types docs/operations/kubernetes.md on a real Kubernetes, while clients count and write. Then loses all volumes, and restores.

    A3_KUBE_CONTEXT=test A3_IMAGE=a3-store tests/system/run kubernetes

A3_KUBE_CONTEXT names a test cluster. That cluster needs the image A3_IMAGE, built from the
Dockerfile. This machine needs kubectl and helm, and must reach its services and pods, and use its DNS. The check creates a
namespace of its own, and deletes it. It takes about ten minutes.
"""

import collections
import http.client
import json
import os
import pathlib
import re
import socket
import ssl
import subprocess
import tempfile
import threading
import time
import uuid
from typing import Any

import pytest
from cluster import ROOT, Failed, Skipped, check, run, say, wait_until
from pages import difference, sections

PAGE = pathlib.Path(ROOT, "docs", "operations", "kubernetes.md")
CLIENTS = 4
# The pause of a client between two requests, and before it sends one again, in seconds.
PAUSE = 0.05


class Shell:
    """Types commands in a folder beside `packaging/`, with a kubectl that knows only the namespace of the check."""

    def __init__(self, folder: pathlib.Path, context: str, image: str) -> None:
        self.folder, self.image, self.namespace = folder, image, f"a3-check-{uuid.uuid4().hex[:6]}"
        (folder / "packaging").symlink_to(pathlib.Path(ROOT, "packaging"))
        (folder / "config").write_text(run("kubectl", "config", "view", "--minify", "--flatten", "--context", context))
        self.run(f"kubectl create namespace {self.namespace} && kubectl config set-context --current --namespace {self.namespace}")
        self.run(f"kubectl label namespace {self.namespace} pod-security.kubernetes.io/enforce=restricted")
        self.examples = [example for examples in sections(PAGE).values() for example in examples if "docker " not in example.command]

    def run(self, command: str) -> str:
        env = {**os.environ, "KUBECONFIG": str(self.folder / "config")}
        done = subprocess.run(["bash", "-c", command], cwd=self.folder, env=env, capture_output=True, text=True, check=False, timeout=600)
        if done.returncode:
            raise Failed(f"{command}\nended with {done.returncode}:\n{done.stdout}{done.stderr}")
        return done.stdout

    def type_until(self, last: str, more: str = "") -> None:
        """Types the next examples of the page. The last one has this text, and gets `more` options."""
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

        wait_until(f"{count} pods are the healthy members, and none has crashed", is_settled, 240, every=2)
        say(f"  ok  {count} members")


class Caller:
    """A client of the service, or of one address."""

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
    """Clients that add to one counter and store new keys. A request that fails is sent once more. Another thread asks each pod
    for its cluster."""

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
        first, body = caller.ask(*request)
        if 200 <= first < 300:
            return body
        self.repeated.append(str(first or body))
        time.sleep(PAUSE)
        second, again = caller.ask(*request)
        if 200 <= second < 300:
            return again
        self.failed.append(f"{time.strftime('%X')} {request[:2]}: {first} {body}, then {second} {again}")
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
        check(all(thread.is_alive() for thread in self.threads), "the clients ran all the time")
        self.stopped.set()
        for thread in self.threads:
            thread.join()
        requests, repeated = len(self.sums) + len(self.stored), dict(collections.Counter(self.repeated))
        check(not self.failed, f"{requests:,} writes; sent again: {repeated}; failed twice: {self.failed[:5]}")
        counter = int(Caller(self.shell).ask("GET", "/kv/counter?consistency=linearizable")[1])
        check(sorted(self.sums) == list(range(1, counter + 1)), f"each addition counted once: {counter:,}")
        keys = {json.loads(line).get("key") for line in Caller(self.shell).ask("GET", "/export")[1].splitlines()}
        check(keys >= set(self.stored), "each acknowledged key is there")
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


@pytest.mark.no_program
def test_kubernetes() -> None:
    if not os.environ.get("A3_KUBE_CONTEXT"):
        raise Skipped("A3_KUBE_CONTEXT names no test cluster")
    with tempfile.TemporaryDirectory(prefix="a3-kubernetes-") as folder:
        shell = Shell(pathlib.Path(folder), os.environ["A3_KUBE_CONTEXT"], os.environ.get("A3_IMAGE", "a3-store"))
        try:
            shell.type_until("curl")
            changes(shell)
            disaster(shell)
            # Without the Prometheus Operator, Kubernetes does not know these kinds of objects.
            has_operator = "servicemonitors" in shell.run("kubectl api-resources")
            shell.type_until("monitoring.alerts", more="" if has_operator else " --set monitoring.serviceMonitor=false,monitoring.alerts=false")
            scraper = Caller(shell, token=(shell.folder / "token").read_text().strip())
            check(scraper.ask("GET", "/metrics")[0] == 200 and not shell.examples, "the token of Prometheus works, and the page is at its end")
        except Failed:
            say(shell.run("kubectl get pods -o wide; kubectl logs -l app.kubernetes.io/name=a3 --prefix --tail 15 || true"))
            raise
        finally:
            shell.run(f"kubectl delete namespace {shell.namespace} --wait=false")
