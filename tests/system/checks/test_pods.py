"""Simulates pods with plausible Kubernetes settings. Each configuration either works or fails with the setting to use instead.

Each case runs in its own network namespace. A pod is a process with a host name, and gets a new address on every start. A private
/etc/hosts stands in for DNS, and a case can leave it stale to simulate caching. Needs root.
"""

import ctypes
import http.client
import itertools
import json
import os
import pathlib
import shutil
import subprocess
import tempfile
import time
from collections.abc import Callable
from typing import Any

from cluster import SETTINGS, Failed, Skipped, check, debian, note, program, run, spawn, wait_until

NEW_MOUNTS, NEW_NETWORK = 0x20000, 0x40000000
# A member counts as lost after this many seconds.
DOWN_FOR = 60


class Pods:
    """The pods of one StatefulSet. `a3` is its headless service, and `a3-0.a3` its first pod."""

    def __init__(self, **settings: str) -> None:
        debian("iproute2", "ip")
        if ctypes.CDLL(None).unshare(NEW_MOUNTS | NEW_NETWORK):
            raise Skipped("this needs root and namespace support")
        run("mount", "--make-rprivate", "/")
        run("ip", "link", "set", "lo", "up")
        run("ip", "route", "add", "local", "10.9.0.0/16", "dev", "lo")
        # The tmpfs mounted here disappears with the namespace.
        self.folder = pathlib.Path(tempfile.gettempdir(), "a3-pods")
        self.folder.mkdir(exist_ok=True)
        run("mount", "-t", "tmpfs", "tmpfs", str(self.folder))
        (self.folder / "hosts").touch()
        run("mount", "--bind", str(self.folder / "hosts"), "/etc/hosts")
        self.settings = {"NODE_NUM": "hostname", "REPLICATION_FACTOR": "3", "MESH_INSECURE": "true", **settings}
        self.addresses: dict[int, str] = {}
        self.processes: dict[int, subprocess.Popen[bytes]] = {}
        self.unused = (f"10.9.0.{number}" for number in itertools.count(1))

    def start(self, *pods: int, is_dns_stale: bool = False) -> None:
        for pod in pods:
            self.addresses[pod] = address = next(self.unused)
            if not is_dns_stale:
                self.publish()
            pod_env = {"BIND_ADDR": address, "ADVERTISE_ADDR": address, "DATA_DIR": str(self.folder / f"data-{pod}")}
            pod_env |= {name: value.replace("$POD", f"a3-{pod}") for name, value in self.settings.items()}
            env = {name: value for name, value in os.environ.items() if name not in SETTINGS} | pod_env
            command = ["unshare", "--uts", "sh", "-c", 'echo "$1" > /proc/sys/kernel/hostname && exec "$0" serve', program(), f"a3-{pod}"]
            self.processes[pod] = spawn(command, self.folder / f"log-{pod}", env)

    def publish(self) -> None:
        """Publishes the current addresses in DNS. The file is overwritten in place so that readers never find it empty."""
        lines = "".join(f"{address} a3-{pod}.a3\n{address} a3\n" for pod, address in self.addresses.items())
        with open("/etc/hosts", "r+") as hosts:
            hosts.write(lines.ljust(1000, "\n"))

    def stop(self, *pods: int, wipe: bool = False) -> None:
        for pod in pods:
            self.processes[pod].terminate()
        for pod in pods:
            self.processes.pop(pod).wait(30)
            if wipe:
                shutil.rmtree(self.folder / f"data-{pod}")

    def ask(self, pod: int, path: str, method: str = "GET", **headers: str) -> tuple[int, str, Any]:
        """Returns the status, body and headers of the response. The status is 0 if the pod does not respond."""
        connection = http.client.HTTPConnection(self.addresses[pod], 8001, timeout=10)
        try:
            connection.request(method, path, headers={name.replace("_", "-"): value for name, value in headers.items()})
            reply = connection.getresponse()
            return reply.status, reply.read().decode(), reply.headers
        except (OSError, http.client.HTTPException):
            return 0, "", {}
        finally:
            connection.close()

    def wait(self, what: str, condition: Callable[[], object], seconds: float = 40) -> None:
        try:
            wait_until(what, condition, seconds, every=0.2)
        except Failed as problem:
            raise Failed(f"{problem}\n" + "\n".join(f"a3-{pod}: {self.log(pod)[-1200:]}" for pod in self.processes)) from None
        note(what)

    def log(self, pod: int) -> str:
        return (self.folder / f"log-{pod}").read_text()

    def says(self, pod: int, text: str) -> bool:
        return text in self.ask(pod, "/readyz?verbose")[1]

    def are_one_cluster(self) -> bool:
        """Whether all pods are ready and form a single cluster, with no other members and no topology change in progress."""
        if any(self.ask(pod, "/readyz")[0] != 200 or self.ask(pod, "/cluster/change")[0] != 404 for pod in self.processes):
            return False
        views = [json.loads(self.ask(pod, "/cluster")[1]) for pod in self.processes]
        if len({view["cluster_id"] for view in views}) > 1:
            raise Failed("there is a second cluster")
        return all(len(view["members"]) == len(self.processes) for view in views)

    def lock(self, pod: int) -> int:
        return self.ask(pod, "/kv/lock?timeout=10s", "PUT", If_None_Match="*")[0]

    def a3(self, pod: int, *arguments: str) -> "subprocess.Popen[bytes]":
        return spawn([program(), *arguments, "--host", f"{self.addresses[pod]}:8001"], self.folder / "log-command")


def test_service() -> None:
    """With the headless service as SEEDS, a cluster forms, survives address changes, and readmits a pod with an empty volume."""
    pods = Pods(SEEDS="a3:50051", CLUSTER_SIZE="3")
    pods.start(3, 0, 1, 2)
    pods.wait("three pods bootstrap a cluster, and a fourth joins", pods.are_one_cluster)
    check(pods.lock(0) == 201, "a lock is granted")
    pods.stop(0, 1, 2, 3)
    pods.start(0, 1, 2, 3)
    pods.wait("all pods restart at new addresses", pods.are_one_cluster)
    pods.stop(0, wipe=True)
    pods.start(0)
    pods.wait("pod 0 returns with an empty volume", pods.are_one_cluster, DOWN_FOR + 60)
    check(pods.lock(0) == 412, "the lock is still held")
    pods.stop(0, 1, 2, wipe=True)
    pods.start(0, 1, 2)
    pods.wait(
        "three pods with empty volumes wait to replace their old instances",
        lambda: all(pods.says(pod, "another instance") for pod in range(3)),
    )


def test_first_pod() -> None:
    """With pod 0 as SEEDS and CLUSTER_SIZE=1, pod 0 does not bootstrap a second cluster after losing its volume."""
    pods = Pods(SEEDS="a3-0.a3:50051", ADVERTISE_ADDR="$POD.a3")
    pods.start(0, 1, 2)
    pods.wait("pod 0 reports why it is waiting", lambda: pods.says(0, "no seed other than itself"))
    pods.wait("pod 0 bootstraps a cluster, and the others join", pods.are_one_cluster, 100)
    check(pods.lock(0) == 201, "a lock is granted")
    pods.stop(0, wipe=True)
    pods.start(0, is_dns_stale=True)
    expiry = time.monotonic() + 30
    pods.wait("DNS returns pod 0's old address for 30 s", lambda: pods.are_one_cluster() or time.monotonic() > expiry)
    pods.publish()
    pods.wait("pod 0 returns with an empty volume", pods.are_one_cluster, DOWN_FOR + 60)
    check(pods.lock(0) == 412, "the lock is not granted twice")


def test_names() -> None:
    """With the pod's name as ADVERTISE_ADDR, a restarted pod is not ready while DNS still returns its old address."""
    pods = Pods(SEEDS="a3:50051", CLUSTER_SIZE="3", ADVERTISE_ADDR="$POD.a3")
    pods.start(0, 1, 2)
    pods.wait("a cluster forms", pods.are_one_cluster)
    pods.stop(2)
    pods.start(2, is_dns_stale=True)
    pods.wait("pod 2 lists the peers that cannot reach it", lambda: pods.says(2, "is waiting for a connection from n1, n2"))
    pods.publish()
    pods.wait("pod 2 becomes ready once the DNS cache has expired", pods.are_one_cluster)


def test_scaling() -> None:
    """When scaling from 5 pods to 3 and then 4, a pod that has left stays idle and later rejoins with its old volume."""
    pods = Pods(SEEDS="a3:50051", CLUSTER_SIZE="3", REJOIN="true", DRAIN_TIME="3s")
    pods.start(0, 1, 2, 3, 4)
    pods.wait("five pods form a cluster", pods.are_one_cluster, 90)
    check(pods.lock(0) == 201, "a lock is granted")
    check(
        pods.a3(0, "leave", "--above", "2", "--yes").wait(30) == 1 and pods.are_one_cluster(),
        "shrinking to two members is rejected, and no pod leaves",
    )
    leaving = pods.a3(0, "leave", "--above", "3", "--yes")

    def drains() -> bool:
        is_ready, (status, _, headers) = pods.ask(4, "/readyz")[0] == 200, pods.ask(4, "/kv/lock")
        return not is_ready and status == 200 and headers.get("Connection") == "close"

    pods.wait("a leaving pod still serves requests, but closes client connections", drains)
    check(leaving.wait(120) == 0, "a3 leave --above 3 succeeds")
    pods.wait(
        "both pods keep running after they have left",
        lambda: all(pods.says(pod, "has left") and pods.ask(pod, "/livez")[0] == 200 for pod in (3, 4)),
    )
    pods.stop(3, 4)
    pods.wait("three pods form a cluster", pods.are_one_cluster)
    pods.start(3)
    pods.wait("pod 3 joins again", pods.are_one_cluster, 60)
    check(
        pods.lock(3) == 412 and (pods.folder / "data-3" / "a3.db.left").exists(),
        "pod 3 serves the data and has set its old database aside",
    )
    del pods.settings["REJOIN"]
    pods.start(4)
    check(
        pods.processes[4].wait(30) == 78 and "REJOIN=true" in pods.log(4),
        "without REJOIN, a pod that has left exits and suggests that setting",
    )
