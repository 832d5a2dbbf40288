"""A write that its client has given up neither undoes that client's next write, nor fails other calls."""

import json
import signal
import socket
import struct
import time
from concurrent.futures import ThreadPoolExecutor, wait
from typing import Any

import pytest
from cluster import Answer, Cluster, Node, check, healthy, note, path_of, wait_until
from dev_cluster import dev_cluster

KEYS = [f"key-{number}" for number in range(36)]
CREATE = {"If-None-Match": "*"}
PATIENCE = 60
# `a3 dev cut` closes the connections, so requests fail at once. This delay acts like dropped packets.
SILENT_CUT = "5s"


def create_alone(node: Node, key: str, value: str) -> bool:
    return bool(node.put(key, value, CREATE).ok)


def create_in_batch(node: Node, key: str, value: str) -> bool:
    operation = {"op": "put", "key": key, "value": value, "if_none_match": "*"}
    answer = node.ask("POST", "/batch?timeout=1s", json.dumps({"ops": [operation]}))
    return bool(answer.ok and answer.json()["results"][0]["status"] == 201)


@pytest.mark.parametrize("create", [create_alone, create_in_batch], ids=["alone", "batch"])
@pytest.mark.parametrize("value_bytes", [10, 100_000])
def test_paused_proposer(create: Any, value_bytes: int) -> None:
    """Creates fail while their proposer is paused. The client deletes the keys, and they stay deleted."""
    with Cluster(rf=3) as cluster, ThreadPoolExecutor(len(KEYS)) as pool:
        failures = 0
        for number, paused in enumerate(cluster.nodes * 3):
            node = cluster.others(paused)[0]
            keys = [f"{number}/{key}" for key in KEYS]

            paused.send(signal.SIGSTOP)
            failures += list(pool.map(create, [node] * len(keys), keys, ["x" * value_bytes] * len(keys))).count(False)
            check(all(answer.ok for answer in pool.map(node.delete, keys)), "the deletes are acknowledged")
            paused.send(signal.SIGCONT)

            wait_until("the cluster is healthy", lambda: all(map(healthy, cluster.nodes)), PATIENCE)
            cluster.drained()
            returned = [key for key in keys if node.get(key, consistency="linearizable").status != 404]
            check(not returned, f"no key has come back {returned or ''}")

        check(failures, f"{failures} creates failed")


@pytest.mark.parametrize("fault", ["freeze", "pause", "cut"])
def test_client_leaves_first(fault: str) -> None:
    """Creates pass their A3-Deadline long before their timeout, and a proxy keeps their connections. Later deletes hold."""
    with dev_cluster("--rf=3", binary=None) as cluster, ThreadPoolExecutor(2 * len(KEYS)) as pool:
        def create(key: str, deadline: float) -> Answer:
            headers = {**CREATE, "A3-Deadline": str(int(deadline * 1000))}
            value = "x" * (100_000 if KEYS.index(key) % 2 else 10)
            return cluster.ask("n1", "PUT", path_of(key, timeout="30s"), value, headers)

        def is_healthy() -> bool:
            return all(cluster.ask(node, "GET", "/cluster/health").json()["status"] == "healthy" for node in ("n1", "n2", "n3"))

        wait_until("the cluster is healthy", is_healthy, PATIENCE)
        cluster.dev(*{"freeze": ["freeze", "n3"], "pause": ["pause", "n3"], "cut": ["slow", "n3", SILENT_CUT]}[fault])
        deadline = time.time() + 0.5
        creates = [pool.submit(create, key, deadline) for key in KEYS]
        wait_until("the deadline has passed", lambda: time.time() > deadline, PATIENCE)

        deletes = [pool.submit(cluster.ask, "n2", "DELETE", path_of(key)) for key in KEYS]
        check(all(delete.result().ok for delete in deletes), "the deletes are acknowledged")
        note(f"{sum(not create.done() for create in creates)} creates are still waiting")
        cluster.dev("heal")
        wait(creates)

        wait_until("the cluster is healthy", is_healthy, PATIENCE)
        returned = [key for key in KEYS if cluster.ask("n1", "GET", path_of(key, consistency="all")).status != 404]
        check(not returned, f"no key has come back {returned or ''}")


@pytest.mark.parametrize("copies", [2, 3])
def test_retry_away_from_a_fast_clock(copies: int) -> None:
    """Writes fail on a node that is cut off with a clock 3 s ahead. What their clients write next wins."""
    with dev_cluster(f"--rf={copies}", binary=None) as cluster, ThreadPoolExecutor(len(KEYS)) as pool:
        def put(node: str, key: str, value: str) -> bool:
            headers = {"A3-Deadline": str(int(time.time() * 1000) + 1600)}
            return bool(cluster.ask(node, "PUT", path_of(key), value, headers).ok)

        def write_twice(key: str) -> bool:
            has_failed = not put("n1", key, "first")
            wait_until("the retry succeeds", lambda: put("n2", key, "first"), PATIENCE)
            wait_until("the next write succeeds", lambda: put("n2", key, "second"), PATIENCE)
            return has_failed

        def final_value(key: str) -> bytes:
            def read() -> Answer | None:
                answer = cluster.ask("n2", "GET", path_of(key, consistency="all"))
                return answer if answer.ok else None

            return bytes(wait_until(f"all replicas of {key} answer", read, PATIENCE).body)

        cluster.dev("clock", "n1", "+3s")
        wait_until("a write reaches all nodes", lambda: cluster.ask("n1", "PUT", path_of("other", consistency="all"), "x").ok, PATIENCE)
        cluster.dev("slow", "n1", SILENT_CUT)
        check(all(pool.map(write_twice, KEYS)), "every first attempt fails")
        cluster.dev("heal")

        lost = [key for key in KEYS if final_value(key) != b"second"]
        check(not lost, f"no later write is lost {lost or ''}")


HEADERS, RST_STREAM, SETTINGS, GOAWAY = 1, 3, 4, 7
END_STREAM_AND_HEADERS = 5
CANCEL = struct.pack(">I", 8)
# `GET http://a/` in HPACK: three entries of the static table, and a literal authority.
GET_ROOT = b"\x82\x86\x84\x01\x01a"


def frame(kind: int, flags: int, stream: int, payload: bytes = b"") -> bytes:
    return len(payload).to_bytes(3, "big") + struct.pack(">BBI", kind, flags, stream) + payload


def survives_cancellations(port: int, count: int) -> bool:
    """Sends what a node finds in its socket after a pause: canceled requests, and then one that is still wanted."""
    *canceled, wanted = range(1, 2 * count + 2, 2)
    frames = [b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", frame(SETTINGS, 0, 0)]
    for stream in canceled:
        frames += [frame(HEADERS, END_STREAM_AND_HEADERS, stream, GET_ROOT), frame(RST_STREAM, 0, stream, CANCEL)]
    frames.append(frame(HEADERS, END_STREAM_AND_HEADERS, wanted, GET_ROOT))

    with socket.create_connection(("127.0.0.1", port), PATIENCE) as connection, connection.makefile("rb") as replies:
        connection.sendall(b"".join(frames))
        while head := replies.read(9):
            replies.read(int.from_bytes(head[:3], "big"))
            kind, _, stream = struct.unpack(">BBI", head[3:])
            if kind == GOAWAY or (kind, stream) == (HEADERS, wanted):
                return bool(kind == HEADERS)
    return False


@pytest.mark.gate
def test_many_callers_give_up() -> None:
    """200 canceled calls on one HTTP/2 connection do not fail the next one, in REST or on the mesh."""
    with Cluster(1, rf=1) as cluster:
        node = cluster.nodes[0]

        check(survives_cancellations(node.http, 200), "REST answers")
        check(survives_cancellations(node.grpc, 200), "the mesh answers")
