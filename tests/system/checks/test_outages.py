"""During an outage, every command either succeeds or fails promptly with the cause and a remedy that works."""

import contextlib
import json
import os
import pathlib
import re
import shlex
import shutil
import subprocess
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import NamedTuple

import pytest
from cluster import Cluster, Node, check, note, program, spawn, wait_until
from faults.network import Network

PROMPT_SECONDS = 20
KEYS = [f"k/{n:02}" for n in range(60)]
# The phrases that `a3 status` uses to report which kinds of requests fail.
PLAIN, CONDITIONS, LISTINGS, WATCHES, BACKUPS = "reads and writes in", "conditional and linearizable", "listings", "watches", "backups"
# Maps each command to the phrase that predicts its failure. Commands with {key} run once per replica set.
PREDICTED = {
    "get {key}": PLAIN,
    "get {key} --consistency linearizable": CONDITIONS,
    "put {key} 7": PLAIN,
    "put {key} 7 --idempotency-key once": CONDITIONS,
    "add {key} 0": CONDITIONS,
    "touch {key} 1h": CONDITIONS,
    "ls": LISTINGS,
    "du": LISTINGS,
    "export": LISTINGS,
    "watch k/ --limit 1": WATCHES,
    "backup --cluster backups": BACKUPS,
    "restore before --dry-run": BACKUPS,
    "restore before --prefix k/ --overwrite --yes": BACKUPS,
    "health": PLAIN,
}
ALWAYS = ["where k/00", "ring", "events", "hints", "tombstones", "health --ready", "backup --node node.db", "ls --partial"]
# These commands may either succeed or fail.
OTHERS = ["convergence", "repair --wait", "smoke", "bench --seconds 1 --warmup 0 --connections 2", "health --ok-to-stop n2",
          "import keys.ndjson", "restore before", "merge object {{}}", "delete object", "delete --prefix none/ --yes", "plan join n9",
          "status", "token ls", "token create app --admin"]
CHANGES = ["replication-factor 3", "replication-factor 2", "weight n1 2", "weight {down} 2", "zone n1 a", "leave n2"]
WAY_OUT = re.compile(r"start (n\d|the members|them|it)|a3 status|a3 ls --partial|--consistency one|a3 replication-factor 3")


class Scenario(NamedTuple):
    nodes: int
    copies: int
    down: int
    is_cut: bool = False
    is_rebuilding: bool = False


SCENARIOS = {f"{name}-{copies}-copies": Scenario(nodes, copies, down, name == "cut")
             for name, nodes, down in [("dead", 3, 1), ("cut", 3, 1), ("two-dead", 5, 2)] for copies in (2, 3)}
SCENARIOS |= {f"rebuilding-{copies}-copies": Scenario(3, copies, 1, is_rebuilding=True) for copies in (2, 3)}


@dataclass
class Outage:
    cluster: Cluster
    down: list[Node]
    end: Callable[[], object]
    sample: list[str]
    """One key from each replica set."""

    def a3(self, command: str, seconds: float = PROMPT_SECONDS) -> tuple[bool, str]:
        """Runs a command against n1, and returns whether it succeeded along with its output."""
        node = self.cluster.nodes[0]
        words = [program(), *shlex.split(command), "--hosts" if command.startswith("bench") else "--host", node.url]
        with open("output", "w+") as output, subprocess.Popen(words, stdin=subprocess.DEVNULL, stdout=output, stderr=output) as child:
            deadline = time.monotonic() + seconds
            while child.poll() is None and time.monotonic() < deadline:
                if command.startswith("watch"):
                    self.writable()
                with contextlib.suppress(subprocess.TimeoutExpired):
                    child.wait(0.1)
            if child.poll() is None:
                child.kill()
                return False, "(it hangs)"
            output.seek(0)
            return child.returncode == 0, output.read()

    def writable(self) -> set[str]:
        node = self.cluster.nodes[0]
        return {key for key in KEYS if node.get(key).ok and node.put(key, b"7").ok}


def stall_rebuild(network: Network, node: Node, source: Node) -> None:
    """Restarts a node without its database. It cannot finish the rebuild until its link to `source` is healed."""
    node.kill()
    for file in pathlib.Path(node.data).glob("a3.db*"):
        file.unlink()
    network.cut(node, [source])

    node.start()
    wait_until(f"{node.name} is rebuilding", lambda: b"is fetching its slots" in node.ask("GET", "/readyz?verbose").body, 120)


@contextlib.contextmanager
def outage_of(scenario: Scenario) -> Iterator[Outage]:
    with Network() as network, contextlib.closing(Cluster(scenario.nodes, rf=scenario.copies)) as cluster:
        network.link(cluster.nodes)
        os.environ["CLUSTER_CA"] = str(cluster.start_for_load(is_secured=True))
        os.chdir(cluster.folder)
        first = cluster.nodes[0]
        sample = {frozenset(first.put(key, b"7", consistency="all").json()["replicas"]): key for key in KEYS}
        # The members that go down share a key, which is the hard case.
        names = max((sorted(homes - {"n1", "n2"}) for homes in sample), key=len)[:scenario.down]
        down = [node for node in cluster.nodes if node.name in names]
        assert len(down) == scenario.down

        def end() -> None:
            for node in down:
                if scenario.is_rebuilding:
                    network.heal(node, [cluster.nodes[1]])
                elif scenario.is_cut:
                    network.heal(node, cluster.others(node))
                else:
                    node.start()
            cluster.wait_ready()

        def is_reported() -> bool:
            members = first.ask("GET", "/cluster").json()["members"]
            if scenario.is_rebuilding:
                return [one["id"] for one in members if one["reachable"] and one.get("state") == "starting"] == names
            return [one["id"] for one in members if one["liveness"] == "down"] == names

        outage = Outage(cluster, down, end, list(sample.values()))
        assert outage.a3("backup --cluster before")[0] and outage.a3("export keys.ndjson")[0]
        for node in down:
            if scenario.is_rebuilding:
                stall_rebuild(network, node, cluster.nodes[1])
            elif scenario.is_cut:
                network.cut(node, cluster.others(node))
            else:
                node.kill()
        wait_until("gossip reports the outage", is_reported, 60)
        yield outage


def faults_of_message(outage: Outage, command: str, text: str) -> Iterator[str]:
    """Yields the flaws in an error message, which must name a member that is down and suggest a remedy that works."""
    if not (any(node.name in text or f":{node.http}" in text for node in outage.down) and WAY_OUT.search(text)):
        yield f"{command}: the error lacks a cause or a remedy: {text}"
    if "--consistency one" in text and command.startswith("get") and not outage.a3(f"get {command.split()[1]} --consistency one")[0]:
        yield f"{command}: --consistency one does not help"
    if "ls --partial" in text and command not in ("ls", "status", "health"):
        yield f"{command}: gives advice that applies only to ls: {text}"


@pytest.mark.parametrize("name", SCENARIOS)
def test_commands(name: str) -> None:
    """Each command succeeds or explains its failure, as `a3 status` predicts. Failed commands succeed after the outage."""
    faults: list[str] = []
    failed: list[str] = []
    with outage_of(SCENARIOS[name]) as outage:
        announced = " ".join(re.findall(r"fails: .*", outage.a3("status")[1]))
        for template in [*PREDICTED, *ALWAYS, *OTHERS]:
            results = {command: outage.a3(command) for command in {template.format(key=key) for key in outage.sample}}
            failures = {command: text for command, (works, text) in results.items() if not works}
            note(f"{template}: {f'fails ({len(failures)} of {len(results)})' if failures else 'works'}")
            should_fail = template in PREDICTED and PREDICTED[template] in announced
            if template not in OTHERS and bool(failures) != should_fail:
                faults.append(f"{template}: status announces '{announced}', but: {failures or 'it works'}")
            faults += [fault for command, text in failures.items() for fault in faults_of_message(outage, command, text)][:1]
            failed += failures

        served = outage.writable()
        for command in (template.format(down=outage.down[0].name) for template in CHANGES):
            works, text = outage.a3(f"{command} --yes")
            note(f"{command}: {'starts' if works else text.splitlines()[0]}")
            if works:
                if lost := served - outage.writable():
                    faults.append(f"{command}: makes {len(lost)} keys unavailable")
                outage.a3("change --abort" if "will not finish" in text else "change --wait")
                assert "no topology change" in outage.a3("change")[1].lower(), text
            elif not re.search("no effect|need 3 members", text):
                faults += faults_of_message(outage, command, text)
        assert not faults, "\n".join(faults)
        outage.end()
        for command in failed:
            wait_until(f"{command} works again", lambda command=command: outage.a3(command)[0], 60, every=1)


def test_not_ready() -> None:
    """A member that is rebuilding replies to its peers, but counts as neither a replica nor a fallback."""
    with outage_of(SCENARIOS["rebuilding-2-copies"]) as outage:
        second = outage.cluster.nodes[1]
        wait_until("a3 health reports that n3 is not ready", lambda: outage.a3("health")[1].startswith("degraded: n3 is not ready"), 30)

        works, text = outage.a3("leave n2 --yes")
        assert not works, text
        assert "wait for n3" in text

        second.kill()
        wait_until(
            "a3 status reports both n2 and n3",
            lambda: "unavailable: n2 is down or unreachable; n3 is not ready" in outage.a3("status")[1],
            60,
        )
        text = outage.a3("status")[1]
        assert "fails: reads and writes in 256 of 256 slots" in text
        assert "a3 recover" in text
        assert not outage.writable()

        second.start()
        outage.end()


@pytest.mark.parametrize("name", [name for name in SCENARIOS if "dead" in name])
@pytest.mark.parametrize("way", ["leave", "replace", "recover"])
def test_advice(name: str, way: str) -> None:
    """If the disks are lost, each command that `a3 status` suggests heals the cluster. The others are refused."""
    with outage_of(SCENARIOS[name]) as outage:
        lost, served = outage.down[-1], outage.writable()
        is_advised = f"a3 {way}" in outage.a3("status")[1]
        if way != "replace":
            works, text = outage.a3(f"leave {lost.name} --yes" if way == "leave" else "recover --yes", 120)
            assert works == is_advised, text
            if way == "leave" and not works:
                assert re.findall("a3 (?:replace|recover)", outage.a3("status")[1])[0] in text
        elif is_advised:
            shutil.rmtree(lost.data)
            lost.process = spawn([program(), "replace", lost.name], lost.log, lost.environment(), lost.group)
        if is_advised:
            assert way == "recover" or outage.writable() >= served
            wait_until("the cluster is healthy", lambda: outage.a3("health")[1].startswith("healthy"), 180, every=1)
        assert outage.writable() >= served


@pytest.mark.parametrize("dead", [0, 1, pytest.param(2, marks=pytest.mark.gate)])
def test_backup(tmp_path: pathlib.Path, dead: int) -> None:
    """With any one node of the default cluster dead, a backup succeeds and contains the newest values."""
    os.chdir(tmp_path)
    with Cluster(REQUEST_TIMEOUT="10s") as cluster:
        cluster.nodes.append(victim := cluster.nodes.pop(dead))
        node, outage = cluster.nodes[0], Outage(cluster, [victim], victim.start, [])
        assert all(node.put(key, b"old").ok for key in KEYS) and outage.a3("backup --cluster backups")[0]
        assert all(node.put(key, b"new").ok for key in KEYS[:30])
        victim.kill()
        assert all(node.put(key, b"new").ok for key in KEYS[30:])
        assert json.loads(outage.a3("backup --cluster backups -o json")[1])["complete"]
        cluster.nodes[1].kill()
        assert not outage.a3("backup --cluster backups", 60)[0]
        cluster.nodes[1].start()
        outage.end()
        cluster.wait_ready()
        assert outage.a3("delete --prefix k/ --yes")[0]
        works, text = outage.a3("restore backups --prefix k/ --overwrite --yes")
        assert works and text.count("was skipped") == 2, text
        check({node.get(key).body for key in KEYS} == {b"new"}, "the restore returns the newest values, and names the skipped backup")


def members_down(node: Node) -> list[str]:
    return list(node.ask("GET", "/cluster/health").json()["members_down"])


@pytest.mark.gate
def test_backup_in_partition(tmp_path: pathlib.Path) -> None:
    """A backup or export in one of two separated zones fails, because it would lack the other zone's writes."""
    os.chdir(tmp_path)
    with Network() as network, contextlib.closing(Cluster(4, REQUEST_TIMEOUT="10s")) as cluster:
        near = cluster.nodes[:2]
        far = cluster.nodes[2:]
        for node in cluster.nodes:
            node.settings["ZONE"] = "near" if node in near else "far"
        network.link(cluster.nodes)
        cluster.start()
        outage = Outage(cluster, far, lambda: network.change([]), [])

        for node in far:
            network.cut(node, near)
        for node in (near[0], far[0]):
            wait_until("gossip reports the outage", lambda node=node: len(members_down(node)) == 2, 60)
        written = [key for key in KEYS if far[0].put(key, b"1").ok]
        check(written, "the far zone accepts writes in the slots whose fallback it has")

        for command in ("backup --cluster cut", "export", "export keys.ndjson"):
            works, text = outage.a3(command, 120)
            assert not works, f"{command}: {text}"
            assert far[0].name in text, f"{command}: {text}"

        outage.end()
        wait_until("the zones are connected", lambda: near[0].get(written[0], consistency="all").ok, 60)
        cluster.settle()
        report = json.loads(outage.a3("backup --cluster healed -o json", 120)[1])
        # A write that timed out may have been applied too.
        assert report["complete"]
        assert report["keys"] >= len(written)
