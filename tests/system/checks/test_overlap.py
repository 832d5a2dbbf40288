"""At any cluster size, a default read or listing either fails or reflects every acknowledged write."""

import contextlib
import itertools
import json
import os
import random
import shutil
import signal
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import NamedTuple

import pytest
from cluster import Cluster, check, path_of, wait_until
from dev_cluster import DevCluster, dev_cluster
from history import History, in_parallel

KEYS_PER_ROUND = 60
PATIENCE = 180
READS = {"GET", "batch read"}
LISTINGS = {"listing", "export", "backup", "prefix deletion"}
# Anti-entropy would soon repair the stale copies that the cases look for.
SETTINGS = {"ANTI_ENTROPY_INTERVAL": "1h", "REQUEST_TIMEOUT": "5s"}


class Size(NamedTuple):
    nodes: int
    copies: int


def sizes(*names: str) -> pytest.MarkDecorator:
    """Runs a case with each size. `5x3` is five nodes with three copies."""
    return pytest.mark.parametrize("size", [Size(*map(int, name.split("x"))) for name in names], ids=names)


@contextlib.contextmanager
def cluster_of(size: Size) -> Iterator[tuple[DevCluster, History]]:
    with dev_cluster(f"--nodes={size.nodes}", f"--rf={size.copies}", binary=None, **SETTINGS) as cluster:
        wait_until_healthy(cluster)
        yield cluster, History(cluster)


def running_nodes(cluster: DevCluster) -> list[str]:
    return [f"n{node['node']}" for node in cluster.nodes() if node["state"] == "running"]


def wait_until_healthy(cluster: DevCluster) -> None:
    def is_healthy(node: str) -> bool:
        answer = cluster.ask(node, "GET", "/cluster/health")
        return bool(answer.ok and answer.json()["status"] == "healthy")

    wait_until("the cluster is healthy", lambda: all(map(is_healthy, running_nodes(cluster))), PATIENCE, every=0.5)


def succeed(cluster: DevCluster, command: str, node: str = "n1") -> str:
    result = cluster.a3(node, *command.split())
    check(result.returncode == 0, f"a3 {command} {result.stderr if result.returncode else 'succeeds'}")
    return result.stdout


def hints_at(cluster: DevCluster, node: str) -> int:
    return int(cluster.ask(node, "GET", "/hints").json()["pending"])


def prepare_keys(history: History) -> list[str]:
    """Returns new keys, two thirds of which have a value."""
    keys = history.new_keys(KEYS_PER_ROUND)
    history.put_all(["n1"], keys[KEYS_PER_ROUND // 3:])
    return keys


def change_keys(history: History, nodes: list[str], keys: list[str]) -> None:
    """Creates or overwrites each key, and then overwrites or deletes some of them, usually at another node."""
    history.put_all(nodes, keys)
    history.put_all(nodes, keys[::3])
    history.delete_all(nodes, keys[2::3])


def use_every_node(history: History, keys: list[str]) -> None:
    nodes = running_nodes(history.cluster)
    change_keys(history, nodes, keys)
    in_parallel([partial(history.delete_prefix, node, nodes) for node in nodes])
    history.read_in_every_way(nodes, keys)


def heal_while_reading(history: History, keys: list[str]) -> None:
    """Reads while the links return and the hints move."""
    nodes = running_nodes(history.cluster)
    with ThreadPoolExecutor(1) as pool:
        healing = pool.submit(history.cluster.dev, "heal", "--only=cut")
        while not healing.done():
            in_parallel([partial(history.get, node, random.choice(keys)) for node in nodes * 4])
            history.list_keys(random.choice(nodes))
        healing.result()


def check_final_values(history: History) -> None:
    """A healthy cluster must answer, so a lost write cannot hide behind an error."""
    wait_until_healthy(history.cluster)
    history.failures.clear()

    history.list_keys("n1")
    history.get_in_batch("n1", list(history.keys))

    history.check_no_failures("in the end")


# --- cuts and pauses --------------------------------------------------------------------------------------------------


def leave_one_peer(cluster: DevCluster, nodes: list[str]) -> None:
    cluster.dev("cut", nodes[-1], ",".join(nodes[1:-1]))


def split(cluster: DevCluster, nodes: list[str]) -> None:
    majority = len(nodes) // 2 + 1
    cluster.dev("cut", ",".join(nodes[:majority]), ",".join(nodes[majority:]))


def isolate_one(cluster: DevCluster, nodes: list[str]) -> None:
    cluster.dev("cut", random.choice(nodes))


def cut_random_links(cluster: DevCluster, nodes: list[str]) -> None:
    links = list(itertools.combinations(nodes, 2))
    in_parallel([partial(cluster.dev, "cut", *link) for link in random.sample(links, len(links) * 2 // 5)])


@pytest.mark.gate
def test_one_peer() -> None:
    """One of four nodes reaches a single peer, so the two must not form a quorum for every key."""
    with cluster_of(Size(4, 2)) as (cluster, history):
        keys = prepare_keys(history)
        leave_one_peer(cluster, running_nodes(cluster))

        change_keys(history, ["n2", "n3"], keys)
        history.read_in_every_way(["n4"], keys)

        history.check_answers("n4 reaches only n1")
        check(READS <= set(history.successes), "n4 still reads some keys")
        check(bool(history.failures), "n4 refuses the others")


@sizes("3x1", "3x2", "4x2", "5x2", "5x3", "6x4", "7x5")
def test_cuts(size: Size) -> None:
    """Under four kinds of cuts and with one clock behind, no answer is stale, and the later of two writes survives."""
    with cluster_of(size) as (cluster, history):
        nodes = running_nodes(cluster)
        cluster.dev("clock", nodes[-1], "-90s")
        served: set[str] = set()

        for cut in (leave_one_peer, split, isolate_one, cut_random_links):
            keys = prepare_keys(history)
            cut(cluster, nodes)

            history.successes.clear()
            use_every_node(history, keys)
            served.update(history.successes)

            heal_while_reading(history, keys)
            history.check_answers(cut.__name__)

        check_final_values(history)
        check(served >= (READS | LISTINGS if size.copies > 1 else READS), f"these succeeded during the cuts: {sorted(served)}")
        has_fallback = size.copies % 2 == 0 and size.nodes > size.copies
        check(("write through a fallback" in served) == has_fallback, "a fallback counts only if the group has one")


@contextlib.contextmanager
def paused(pid: int) -> Iterator[None]:
    """Unlike `a3 dev start`, this leaves the node no time to receive its hints."""
    os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(pid, signal.SIGCONT)


@sizes("3x2", "5x2", "5x3")
def test_pauses(size: Size) -> None:
    """One node is paused during the writes, and another one during the reads that follow at once."""
    with cluster_of(size) as (cluster, history):
        pids = {f"n{node['node']}": node["pid"] for node in cluster.nodes()}

        for first, second in itertools.permutations(["n1", "n2", "n3"], 2):
            keys = prepare_keys(history)
            with paused(pids[first]):
                history.put_all([node for node in pids if node != first], keys)
            with paused(pids[second]):
                history.read_in_every_way([first], keys)

            history.check_answers(f"{first} and then {second} paused")
            wait_until_healthy(cluster)

        check_final_values(history)


# --- topology changes -------------------------------------------------------------------------------------------------


def is_changing(cluster: DevCluster) -> bool:
    return bool(cluster.ask("n1", "GET", "/cluster/change").status != 404)


def begin(cluster: DevCluster, change: str) -> None:
    if change == "join":
        cluster.dev("add")
    else:
        # A node refuses most changes while it cannot reach a home replica, as n1 cannot during a stall.
        succeed(cluster, f"{change} --yes", "n2")


def begin_and_stall(cluster: DevCluster, change: str) -> None:
    """n1 drives the change, and cannot complete it without a report from n3."""
    cluster.dev("cut", "n1", "n3")
    begin(cluster, change)
    wait_until(f"`{change}` is pending", lambda: is_changing(cluster), PATIENCE)


def end_stall(cluster: DevCluster) -> None:
    cluster.dev("heal", "n1", "n3")


def wait_until_changed(cluster: DevCluster) -> None:
    """Waits until every node knows that the change has ended, and a node that has left has exited."""

    def has_ended() -> bool:
        return all(cluster.ask(node, "GET", "/cluster/change").status == 404 for node in running_nodes(cluster))

    wait_until("the change has ended", has_ended, PATIENCE, every=0.5)


def changes(*cases: tuple[str, str]) -> pytest.MarkDecorator:
    parameters = [(Size(*map(int, size.split("x"))), change) for size, change in cases]
    return pytest.mark.parametrize(("size", "change"), parameters, ids=[f"{size}-{change.split()[0]}" for size, change in cases])


@changes(
    ("4x2", "join"), ("5x2", "leave n4"), ("5x2", "weight n2 3"), ("5x2", "replication-factor 3"),
    ("5x3", "join"), ("5x3", "replication-factor 2"), ("6x4", "leave n4"),
)
def test_pending_change(size: Size, change: str) -> None:
    """The cluster splits while a change is pending. No answer is stale, and no write is lost once the change completes."""
    with cluster_of(size) as (cluster, history):
        keys = prepare_keys(history)
        cluster.dev("clock", "n2", "-90s")
        begin_and_stall(cluster, change)
        split(cluster, running_nodes(cluster))
        end_stall(cluster)

        history.successes.clear()
        use_every_node(history, keys)

        history.check_answers("during the split")
        check(is_changing(cluster), "the change is still pending")
        check(READS <= set(history.successes), "some keys were served")

        heal_while_reading(history, keys)
        wait_until_changed(cluster)
        check_final_values(history)


@contextlib.contextmanager
def cluster_with_stuck_hints() -> Iterator[tuple[DevCluster, History]]:
    """n4 is every slot's fallback, and the other nodes store two copies. n4 cannot reach n2, so the writes at n4 leave hints there."""
    with cluster_of(Size(3, 2)) as (cluster, history):
        for node in running_nodes(cluster):
            succeed(cluster, f"zone {node} a --yes --wait")
        for options in (["--zone=b", "--weight=0"], ["--zone=a"]):
            cluster.dev("add", *options)
            wait_until_changed(cluster)
        wait_until_healthy(cluster)
        cluster.dev("cut", "n4", "n2")
        yield cluster, history


def write_through_fallback(history: History) -> list[str]:
    keys = prepare_keys(history)
    change_keys(history, ["n4"], keys)
    check("write through a fallback" in history.successes, "some writes depend on a hint")
    check(hints_at(history.cluster, "n4") >= KEYS_PER_ROUND // 5, "n4 holds those hints")
    return keys


@pytest.mark.parametrize(("change", "end"), [
    pytest.param(change, end, id=f"{change.split()[0]}-{end}") for change, end in [
        ("join", "completed"), ("leave n3", "completed"), ("zone n4 a", "completed"), ("replication-factor 3", "completed"),
        ("join", "aborted"), ("weight n1 0", "aborted"),
    ]
])
def test_undelivered_hints(change: str, end: str) -> None:
    """A change ends while the old fallback holds hints. Then the only home replica that took those writes is cut off."""
    with cluster_with_stuck_hints() as (cluster, history):
        keys = write_through_fallback(history)

        if end == "completed":
            begin(cluster, change)
        else:
            begin_and_stall(cluster, change)
            change_keys(history, ["n4"], keys[::2])
            succeed(cluster, "change --abort")
            end_stall(cluster)
        wait_until_changed(cluster)
        check(hints_at(cluster, "n4"), "n4 still holds hints")

        cluster.dev("cut", "n1")
        history.successes.clear()
        history.read_in_every_way(running_nodes(cluster), keys)

        history.check_answers(f"the change is {end}")
        check(READS <= set(history.successes), "some keys were served")

        heal_while_reading(history, keys)
        check_final_values(history)


# --- what still works -------------------------------------------------------------------------------------------------


def check_every_request_succeeds(history: History, situation: str) -> None:
    use_every_node(history, prepare_keys(history))
    history.check_no_failures(situation)


@sizes("3x2", "5x3", "7x2")
def test_one_dead(size: Size) -> None:
    """Every plain request succeeds at every other node."""
    with cluster_of(size) as (cluster, history):
        cluster.dev("kill", "n3")

        check_every_request_succeeds(history, "n3 is dead")


@changes(("3x2", "replication-factor 3"), ("3x2", "join"), ("4x2", "leave n2"), ("5x2", "weight n2 0"), ("5x3", "replication-factor 2"))
def test_one_dead_in_change(size: Size, change: str) -> None:
    """Every plain request succeeds while a dead member delays a change, which completes when the member returns."""
    with cluster_of(size) as (cluster, history):
        begin_and_stall(cluster, change)
        cluster.dev("kill", "n3")

        check_every_request_succeeds(history, "n3 is dead")
        check(is_changing(cluster), "the change is still pending")

        cluster.dev("heal")
        wait_until_changed(cluster)
        check_final_values(history)


@sizes("3x2", "3x3")
def test_dead_joiner(size: Size) -> None:
    """Every plain request succeeds while the joining node is dead, and aborting the join loses no write."""
    with cluster_of(size) as (cluster, history):
        begin_and_stall(cluster, "join")
        cluster.dev("kill", "n4")
        end_stall(cluster)

        check_every_request_succeeds(history, "n4 is dead")

        succeed(cluster, "change --abort")
        wait_until_changed(cluster)
        check_final_values(history)


def test_remove_dead() -> None:
    """The removal of a dead member waits for the hints that hold the only other copy of its writes, but not for its own."""
    with cluster_with_stuck_hints() as (cluster, history):
        keys = write_through_fallback(history)
        cluster.dev("kill", "n3")
        history.put_all(["n1"], history.new_keys(KEYS_PER_ROUND))

        wait_until("the removal starts", lambda: cluster.a3("n1", "leave", "n3", "--yes").returncode == 0, PATIENCE, every=2)
        wait_until("a3 change names the fallback", lambda: "it is the fallback" in cluster.a3("n1", "change").stdout, PATIENCE, every=1)
        history.read_in_every_way(running_nodes(cluster), keys)

        heal_while_reading(history, keys)
        wait_until_changed(cluster)
        check_final_values(history)


def test_remove_dead_of_lost_zone() -> None:
    """Both members of a zone are lost. One is removed, the other is replaced as that change advises, and every key is served again."""
    cluster = Cluster(count=5, rf=2, **SETTINGS)
    for node, zone in zip(cluster.nodes, "aaabb", strict=True):
        node.settings["ZONE"] = zone
    n1, _, _, n4, n5 = cluster.nodes
    keys = [f"key-{number}" for number in range(KEYS_PER_ROUND)]

    with cluster:
        check(all(n1.put(key, key).ok for key in keys), "all keys are written")
        n4.kill()
        n5.kill()
        wait_until("the removal starts", lambda: n1.ask("POST", "/cluster/members/n5/leave").ok, PATIENCE, every=2)
        wait_until("the change advises a replacement", lambda: b"a3 replace" in n1.ask("GET", "/cluster/change").body, PATIENCE, every=1)

        shutil.rmtree(n4.data)
        n4.start()

        wait_until("the removal has ended", lambda: n1.ask("GET", "/cluster/change").status == 404, PATIENCE, every=1)
        wait_until("every key is served", lambda: all(n1.get(key).body == key.encode() for key in keys), PATIENCE, every=1)


@sizes("3x2", "5x2", "4x3")
def test_drain_full(size: Size) -> None:
    """`a3 weight n2 0` finishes while n2's disk is full and hints wait for it."""
    with cluster_of(size) as (cluster, history):
        keys = prepare_keys(history)
        cluster.dev("fill", "n2")
        change_keys(history, running_nodes(cluster), keys)
        wait_until("hints wait for n2", lambda: any(hints_at(cluster, node) for node in running_nodes(cluster)), PATIENCE)

        succeed(cluster, f"weight n2 0 --yes --wait={PATIENCE}s")

        check_every_request_succeeds(history, "n2 is full and drained")


def miss_writes_on_full_disk(history: History) -> list[str]:
    keys = prepare_keys(history)
    history.cluster.dev("fill", "n2")
    wait_until("n1 knows of it", lambda: "the disk of n2 is full" in history.cluster.a3("n1", "status").stdout, PATIENCE, every=0.5)
    change_keys(history, running_nodes(history.cluster), keys)
    return keys


def check_listings_without_each_node(history: History) -> None:
    """Listings repair nothing, and the full disk takes no hints, so a write that the change has left behind stays missing."""
    cluster = history.cluster
    for node in (node for node in running_nodes(cluster) if node != "n2"):
        cluster.dev("cut", node)
        history.successes.clear()

        def is_listed() -> bool:
            history.list_keys("n2")
            return "listing" in history.successes

        wait_until(f"the keys are listed without {node}", is_listed, PATIENCE, every=0.5)
        history.check_answers(f"without {node}")
        cluster.dev("heal", "--only=cut")


@sizes("4x2", "5x2", "5x3")
def test_change_with_full_disk(size: Size) -> None:
    """A lower weight, a join and the full member's own leave all finish, although n2 cannot store the writes that it has missed."""
    with cluster_of(size) as (cluster, history):
        succeed(cluster, "weight n2 2 --yes --wait")
        miss_writes_on_full_disk(history)

        check("full" not in succeed(cluster, "plan weight n2 1"), "the plan has no warning about the disk")
        succeed(cluster, "weight n2 1 --yes --wait=60s")
        begin(cluster, "join")
        wait_until_changed(cluster)
        check_listings_without_each_node(history)

        wait_until("the leave starts", lambda: cluster.a3("n1", "leave", "n2", "--yes").returncode == 0, PATIENCE, every=1)
        wait_until_changed(cluster)
        check_final_values(history)


def test_fallback_changes_with_full_disk() -> None:
    """A member of weight 0 becomes every slot's fallback, takes the hints for n2, and leaves again while n2 is still full."""
    with cluster_of(Size(4, 2)) as (cluster, history):
        for node in running_nodes(cluster):
            succeed(cluster, f"zone {node} a --yes --wait")
        keys = miss_writes_on_full_disk(history)

        cluster.dev("add", "--zone=b", "--weight=0")
        wait_until_changed(cluster)
        check_listings_without_each_node(history)

        change_keys(history, running_nodes(cluster), keys[::2])
        check(hints_at(cluster, "n5"), "n5 holds hints for n2")
        wait_until("the leave starts", lambda: cluster.a3("n1", "leave", "n5", "--yes").returncode == 0, PATIENCE, every=1)
        wait_until_changed(cluster)
        check_listings_without_each_node(history)


def test_change_names_full_disk() -> None:
    """A leave that gives slots to a full disk says so, promises no end, and finishes once there is space."""
    advice = "delete keys, or give n2 a larger disk"
    with cluster_of(Size(5, 3)) as (cluster, history):
        miss_writes_on_full_disk(history)

        check(advice in succeed(cluster, "plan leave n5"), "a3 plan warns of the disk")
        succeed(cluster, "leave n5 --yes")

        def names_disk() -> bool:
            text = cluster.a3("n1", "change").stdout
            return f"the disk of n2 is full: {advice}" in text and " left" not in text

        wait_until("a3 change names the disk, and no remaining time", names_disk, PATIENCE, every=0.5)
        cluster.dev("heal")
        wait_until_changed(cluster)
        check_final_values(history)


def kill_two(cluster: DevCluster) -> None:
    for node in ("n2", "n3"):
        cluster.dev("kill", node)


def test_two_dead_at_quorum() -> None:
    """With five copies, every plain request succeeds while two nodes are dead."""
    with cluster_of(Size(5, 5)) as (cluster, history):
        prepare_keys(history)
        kill_two(cluster)

        check_every_request_succeeds(history, "n2 and n3 are dead")


@sizes("3x3", "5x3")
def test_two_dead_at_one(size: Size) -> None:
    """With three copies and two nodes dead, every key is read, written and listed at `one`, as the 503 advises."""
    keys = [f"key-{number:02}" for number in range(KEYS_PER_ROUND)]
    with cluster_of(size) as (cluster, _):
        check(all(cluster.ask("n1", "PUT", path_of(key, consistency="all"), "old").ok for key in keys), "all replicas have all keys")
        kill_two(cluster)

        def is_reported() -> bool:
            return bool(cluster.ask("n1", "GET", "/cluster/health").json()["members_down"] == ["n2", "n3"])

        wait_until("n1 knows that both are dead", is_reported, PATIENCE)
        lost_key = next(key for key in keys if not cluster.ask("n1", "GET", path_of(key)).ok)

        for method, path in (("GET", path_of(lost_key)), ("PUT", path_of(lost_key)), ("GET", "/kv"), ("GET", "/export")):
            answer = cluster.ask("n1", method, path)
            check(answer.status == 503, f"{method} {path} fails at the default level: {answer}")
            for text in ("n2", "n3", "consistency=one"):
                check(text in answer.json()["detail"], f"the error mentions {text}")

        check({cluster.ask("n1", "GET", path_of(key, consistency="one")).body for key in keys} == {b"old"}, "every key is read")
        check(all(cluster.ask("n1", "PUT", path_of(key, consistency="one"), "new").ok for key in keys), "every key is written")

        listed = cluster.ask("n1", "GET", "/kv?consistency=one").json()["items"]
        check([item["key"] for item in listed] == keys, "every key is listed")
        exported = map(json.loads, succeed(cluster, "export --consistency one").splitlines())
        check([line["key"] for line in exported if "key" in line] == keys, "every key is exported")
