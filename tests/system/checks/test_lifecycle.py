"""How a node ends and comes back, with real processes: a rolling restart that clients do not notice, and a SIGTERM in
the middle of everything.

Each case starts a cluster of its own on loopback and ends it. `run lifecycle --list` names the cases. Needs wrk, which
it installs (Debian, as root). A3_BINARY names a release build that is there already.
"""

import os
import random
import re
import shutil
import signal
import socket
import sqlite3
import subprocess
import threading
import time

import pytest
from cluster import Client, Cluster, Failed, aim, check, debian, path_of, say, wait_until

CONNECTIONS = 64
# The maximum time in seconds for a node to stop, whatever its clients do.
STOP_SECONDS = 10
# The system connects clients until the listener closes. Some may therefore be connected after the node accepted the
# last connection, and are reset. POSIX has no way to prevent this.
NEVER_ACCEPTED_MAX = 2
# A stopping node closes a new connection as idle if no request arrives within this many seconds.
SHUTDOWN_IDLE_TIMEOUT = 0.1
# The requests of wrk: one PUT in four, and GETs, over keys of its own.
WRK = """
local turn = 0
request = function()
  turn = turn + 1
  local path = "/kv/wrk-" .. (turn * 7919 %% 1000)
  if turn %% 4 == 0 then
    return wrk.format("PUT", path, {["Content-Type"] = "text/plain"}, string.rep("w", 100))
  end
  return wrk.format("GET", path)
end
done = function(summary, latency, requests)
  local e = summary.errors
  io.write(string.format("RESULT %%d %%d %%d %%d %%d %%d\\n", summary.requests, e.status, e.connect, e.read, e.write, e.timeout))
end
""".replace("%%", "%")


class Wrk:
    """wrk with 64 connections at one node. `end` waits for it, or stops it, and tells what it counted."""

    def __init__(self, cluster, node, seconds, timeout=10):
        script = os.path.join(cluster.folder, "wrk.lua")
        open(script, "w").write(WRK)
        self.seconds = seconds
        self.process = subprocess.Popen(
            ["wrk", "-t2", f"-c{CONNECTIONS}", f"-d{seconds}s", f"--timeout={timeout}s", "-s", script, node.url],
            stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)

    def end(self, now=False):
        if now:
            self.process.send_signal(signal.SIGINT)
        try:
            text = self.process.communicate(timeout=self.seconds + 60)[0]
        finally:
            self.process.kill()
        found = re.search(r"RESULT (\d+) (\d+) (\d+) (\d+) (\d+) (\d+)", text)
        if not found:
            raise Failed(f"wrk says:\n{text}")
        return dict(zip(("requests", "status", "connect", "read", "write", "timeout"), map(int, found.groups())))


def wrk_keys(cluster):
    """The keys that wrk reads, so that none of its answers is 404."""
    client = Client(cluster.nodes[0].http)
    for i in range(1000):
        answer = client.ask("PUT", f"/kv/wrk-{i}", b"w" * 100)
        if not answer.ok:
            raise Failed(f"PUT /kv/wrk-{i}: {answer}")


# --- clients that retry once -----------------------------------------------------------------------------------------


class Clients:
    """Connections that read and write at all nodes, each request once more at another node where the first is refused,
    cut off or 503. Each key belongs to one connection and is given ever greater numbers."""

    def __init__(self, nodes, count=CONNECTIONS, keys=4):
        self.nodes, self.going = nodes, True
        self.wrong, self.failed, self.retried, self.requests = [], [], {}, 0
        self.acked = [dict() for _ in range(count)]  # For each connection: the last acknowledged number of each key.
        self.sent = [dict() for _ in range(count)]
        self.keys = keys
        self.lock = threading.Lock()
        self.workers = [threading.Thread(target=self.work, args=(i,), daemon=True) for i in range(count)]

    def __enter__(self):
        for worker in self.workers:
            worker.start()
        return self

    def __exit__(self, *_):
        self.going = False
        for worker in self.workers:
            worker.join(30)

    def work(self, index):
        rng = random.Random(index)
        clients = {node.name: Client(node.http) for node in self.nodes}
        node = self.nodes[index % len(self.nodes)]
        while self.going:
            name = f"roll-{index}-{rng.randrange(self.keys)}"
            try:
                node = self.put(clients, node, index, name) if rng.random() < 0.5 else self.get(clients, node, index, name)
            except Exception as problem:  # Every exception is a finding.
                self.wrong.append(f"{name}: {problem!r}")
                return
            if rng.random() < 0.02:  # A restarted node must get clients again.
                node = rng.choice(self.nodes)

    def twice(self, clients, node, method, name, body=None):
        """The answer, and the node that gave it."""
        answer = clients[node.name].ask(method, path_of(name), body)
        self.requests += 1
        if answer.status not in (0, 503):
            return answer, node
        first = f"{answer.status} {answer.body[:120]!r}" if answer.status else re.sub(r"\(.*", "", answer.body.decode())
        with self.lock:
            self.retried[first] = self.retried.get(first, 0) + 1
        other = self.nodes[(self.nodes.index(node) + 1) % len(self.nodes)]
        return clients[other.name].ask(method, path_of(name), body), other

    def put(self, clients, node, index, name):
        number = self.sent[index].get(name, 0) + 1
        self.sent[index][name] = number
        answer, node = self.twice(clients, node, "PUT", name, f"{name} {number}".encode())
        if answer.ok:
            self.acked[index][name] = number
        else:
            self.failed.append(f"PUT {name} at {node.name}: {answer}")
        return node

    def get(self, clients, node, index, name):
        answer, node = self.twice(clients, node, "GET", name)
        if answer.status not in (200, 404):
            self.failed.append(f"GET {name} at {node.name}: {answer}")
        self.judge(index, name, answer, node)
        return node

    def judge(self, index, name, answer, node):
        acked, sent = self.acked[index].get(name, 0), self.sent[index].get(name, 0)
        text = answer.body.decode().split(" ") if answer.status == 200 else [name, "0"]
        if text[0] != name or not acked <= int(text[1]) <= sent:
            self.wrong.append(f"{name} at {node.name}: {answer}, though {acked} of {sent} was acknowledged")

    def verify(self, **query):
        """Every acknowledged write, at every node."""
        count = 0
        for node in self.nodes:
            client = Client(node.http)
            for index, acked in enumerate(self.acked):
                for name in acked:
                    answer = client.ask("GET", path_of(name, **query))
                    if answer.status != 200:
                        raise Failed(f"GET {name} at {node.name}: {answer}")
                    self.judge(index, name, answer, node)
                    count += 1
        check(not self.wrong, f"each key is read with its last acknowledged value at each node ({count} reads) {self.wrong[:3]}")


def rolling(options):
    """Each node in turn is restarted by SIGTERM, 64 connections at all of them, then wrk with 64 at another node."""
    with Cluster(rf=3) as cluster:
        with Clients(cluster.nodes) as clients:
            time.sleep(1)
            for turn, node in enumerate(cluster.nodes * (1 if options.ci else 2)):
                cluster.restart(node, STOP_SECONDS)
                time.sleep(1)
        retried = ", ".join(f"{count} {why}" for why, count in sorted(clients.retried.items()))
        check(not clients.wrong, f"no wrong answer among {clients.requests:,} requests {clients.wrong[:3]}")
        check(not clients.failed, f"none failed after one retry {clients.failed[:3]}; retried: {retried or 'none'}")
        clients.verify()
        wrk_keys(cluster)
        for node in cluster.nodes:
            # The clients of a node that keeps running must see no failure.
            wrk = Wrk(cluster, cluster.others(node)[0], 6)
            time.sleep(1)
            cluster.restart(node, STOP_SECONDS, settle=False)
            told = wrk.end()
            wrong = {what: count for what, count in told.items() if what != "requests" and count}
            check(not wrong, f"wrk at {cluster.others(node)[0].name} meanwhile: {told['requests']:,} requests, none failed {wrong}")
            cluster.settle()
        clients.verify()


# --- a stop in the middle of everything --------------------------------------------------------------------------------


class Raw:
    """One connection, byte by byte."""

    def __init__(self, node, timeout=15):
        self.socket = socket.create_connection(("127.0.0.1", node.http), timeout=timeout)
        self.got = b""

    def send(self, text):
        self.socket.sendall(text.encode())
        return self

    def answer(self):
        """One answer with a length, whole; or what came of it, and why no more."""
        try:
            while True:
                head, found, body = self.got.partition(b"\r\n\r\n")
                length = re.search(rb"(?i)\r\ncontent-length: (\d+)", head) if found else None
                if length and len(body) >= int(length[1]):
                    self.got = body[int(length[1]):]
                    return int(head.split(b" ")[1]), head + b"\r\n\r\n" + body
                more = self.socket.recv(65536)
                if not more:
                    return 0, self.got + b" (the end)"
                self.got += more
        except OSError as problem:
            return 0, self.got + repr(problem).encode()

    def rest(self):
        """All that comes until the other side closes."""
        try:
            while more := self.socket.recv(65536):
                self.got += more
        except OSError as problem:
            self.got += repr(problem).encode()
        return self.got


def put_of(key, body, query=""):
    return f"PUT /kv/{key}{query} HTTP/1.1\r\nHost: a\r\nContent-Length: {len(body)}\r\n\r\n{body}"


class Probe:
    """Polls something of a node in a thread and keeps what changed, with its time."""

    def __init__(self, look, every=0.01):
        self.look, self.every, self.seen, self.going = look, every, [], True
        self.thread = threading.Thread(target=self.run, daemon=True)
        self.thread.start()

    def run(self):
        while self.going:
            try:
                found = self.look()
            except Exception as problem:
                found = repr(problem)
            if not self.seen or self.seen[-1][1] != found:
                self.seen.append((time.monotonic(), found))
            time.sleep(self.every)

    def end(self):
        self.going = False
        self.thread.join(10)
        return self.seen

    def first(self, wanted):
        return next((at for at, found in self.seen if found == wanted), None)


def liveness_at(witness, name):
    answer = witness.ask("GET", "/cluster", timeout=2)
    return next(m["liveness"] for m in answer.json()["members"] if m["id"] == name)


def sigterm(options):
    """SIGTERM among requests, idle and slow clients: every answer whole, readiness first, gossip at once, exit 0."""
    for victim_number in range(1 if options.ci else 3):
        with Cluster(rf=3) as cluster:
            stop_in_the_middle(cluster, cluster.nodes[victim_number])


def stop_in_the_middle(cluster, victim):
    others = cluster.others(victim)
    idle = Raw(victim).send("GET /livez HTTP/1.1\r\nHost: a\r\n\r\n")
    check(idle.answer()[0] == 200, f"a client with an idle connection to {victim.name}")
    stream = Raw(victim).send("GET /cluster/events HTTP/1.1\r\nHost: a\r\nAccept: text/event-stream\r\n\r\n")
    slow = Raw(victim).send("PUT /kv/never HTTP/1.1\r\nHost: a\r\nContent-Length: 1000\r\n\r\nthe beginning")
    # These requests are in progress when the signal arrives, because one of the three required
    # replicas is paused.
    paused = others[1]
    paused.send(19)  # SIGSTOP
    held = [Raw(victim).send(put_of(f"held-{i}", f"value {i}", "?consistency=all&timeout=5s")) for i in range(32)]
    time.sleep(0.2)
    ready = Probe(lambda: victim.ask("GET", "/readyz", timeout=2).status)
    known = [Probe(lambda other=other: liveness_at(other, victim.name)) for other in others]
    # Responses before the signal, responses after it, violations, connections that were never accepted.
    tallies = [[0, 0, [], 0] for _ in range(CONNECTIONS)]
    going = [True]
    workers = [threading.Thread(target=busy, args=(victim, i, tally, going), daemon=True) for i, tally in enumerate(tallies)]
    for worker in workers:
        worker.start()
    time.sleep(0.2)
    unanswered = sum(1 for raw in held if not has_come(raw))
    begin = time.monotonic()
    going[0] = begin
    victim.process.terminate()
    time.sleep(0.3)
    paused.send(18)  # SIGCONT
    answers = [raw.answer() for raw in held]
    events = stream.rest()
    code = victim.exit_code(STOP_SECONDS)
    took = time.monotonic() - begin
    for worker in workers:
        worker.join(20)
    ready.end()
    time.sleep(0.3)
    for probe in known:
        probe.end()

    check(code == 0 and took < STOP_SECONDS, f"{victim.name} ends with {code}, {took:.2f} s after SIGTERM")
    cut = [told for status, told in answers if not status]
    statuses = sorted({status for status, _ in answers})
    check(unanswered and not cut, f"{unanswered} writes were waiting for a paused node: all have their whole answer, {statuses} {cut[:2]}")
    wrong = [problem for tally in tallies for problem in tally[2]]
    before, after, never_accepted = (sum(tally[i] for tally in tallies) for i in (0, 1, 3))
    check(before and after and not wrong and never_accepted <= NEVER_ACCEPTED_MAX,
          f"{CONNECTIONS} busy clients: {before:,} whole answers before the signal, {after} after it, none cut {wrong[:2]}, "
          f"{never_accepted} reset as the listener closed")
    unready, closed = ready.first(503), ready.first(0)
    check(unready and closed and unready < closed,
          f"readiness is 503 {(unready or 0) - begin:.3f} s after the signal, the listener closes at {(closed or 0) - begin:.3f} s")
    check(idle.rest() == b"", "the idle connection was closed without a byte")
    check(events.endswith(b"\r\n0\r\n\r\n"), f"the stream of events has an end {events[-60:]!r}")
    check(b" 200 " not in slow.rest(), "the client that never sent its body was cut")
    for probe, other in zip(known, others):
        at = probe.first("down")
        limit = 1 if other is not paused else 1.5
        check(at, f"{other.name} knows of the stop {probe.seen}")
        aim(at - begin < limit, f"{at - begin:.2f} s after the signal")
    applied(cluster, victim, answers)


def has_come(raw):
    raw.socket.setblocking(False)
    try:
        raw.got += raw.socket.recv(65536)
        return True
    except BlockingIOError:
        return False
    finally:
        raw.socket.settimeout(15)


def busy(node, index, tally, going):
    """Asks one after the other until there is no connection to be had."""
    number = 0
    while True:
        connecting_at = time.monotonic()
        try:
            raw = Raw(node)
        except ConnectionRefusedError:
            return
        except ConnectionResetError:
            tally[3] += 1
            return
        except OSError as problem:
            tally[2].append(f"connecting: {problem!r}")
            return
        with raw.socket:
            closing, first = False, True
            while not closing:
                number += 1
                sent = time.monotonic()
                try:
                    raw.send(put_of(f"busy-{index}-{number % 20}", f"{number}"))
                    was_idle = first and time.monotonic() - connecting_at > SHUTDOWN_IDLE_TIMEOUT
                    status, text = raw.answer()
                    if was_idle and going[0] is not True and text == b" (the end)":
                        return
                except OSError as problem:
                    status, text = 0, repr(problem).encode()
                if first and status == 0 and text.startswith(b"ConnectionResetError"):
                    tally[3] += 1
                    return
                first = False
                if status not in (200, 201):
                    tally[2].append(f"{time.monotonic() - going[0] if going[0] is not True else -1:.3f} s: {status} {text[-300:]!r}")
                    return
                tally[0 if going[0] is True or sent < going[0] else 1] += 1
                closing = b"\r\nconnection: close" in text.lower()


def applied(cluster, victim, answers):
    """What was acknowledged at the end is there, and the node finds its sums again."""
    victim.start()
    cluster.wait_ready(30)
    saved = wait_until(f"{victim.name} starts with the hash tree that its stop saved",
                       lambda: open(victim.log).read().count("were saved at the last stop"), 20)
    for i, (status, _) in enumerate(answers):
        if 200 <= status < 300 and victim.get(f"held-{i}").body != f"value {i}".encode():
            raise Failed(f"held-{i} was acknowledged and is not there")
    say("  ok  what was acknowledged at the end is there")
    victim.kill()
    victim.start()
    cluster.wait_ready(30)
    again = open(victim.log).read().count("were saved at the last stop")
    check(again == saved, "after kill -9 there is none to take over: it counts anew")


def overload(_options):
    """SIGTERM of the node that wrk loads with 64 connections: it counts refused connections, and no other error."""
    debian("wrk", "wrk")
    with Cluster(rf=3) as cluster:
        wrk_keys(cluster)
        for victim in cluster.nodes:
            wrk = Wrk(cluster, victim, 60)
            time.sleep(2)
            begin = time.monotonic()
            code = victim.stop(STOP_SECONDS)
            took = time.monotonic() - begin
            told = wrk.end(now=True)
            lost = {what: count for what, count in told.items() if what in ("status", "read", "timeout") and count}
            if lost.get("read", 0) <= NEVER_ACCEPTED_MAX:
                lost.pop("read", None)
            # wrk may notice a refused connection only when it writes to the socket.
            refused = told["connect"] + told["write"]
            check(code == 0 and not lost and refused,
                  f"{victim.name} stopped in {took:.2f} s: {told['requests']:,} requests answered, then {refused:,} "
                  f"connections refused, no request lost {lost}")
            victim.start()
            cluster.wait_ready(30)


def hints(_options):
    """SIGTERM of a node that keeps hints (RF 2): they are there after its start, and are delivered."""
    with Cluster(rf=2) as cluster:
        first, second, away = cluster.nodes
        away.kill()
        wait_until("n3 is down", lambda: liveness_at(first, "n3") == "down", 20)
        for i in range(200):
            answer = first.put(f"hint-{i}", f"value {i}")
            if not answer.ok:
                raise Failed(f"PUT hint-{i}: {answer}")
        kept = first.hints(), second.hints()
        check(sum(kept), f"{kept[0]} and {kept[1]} hints for n3 at n1 and n2")
        for node, count in zip((first, second), kept):
            check(node.stop(STOP_SECONDS) == 0, f"{node.name} stops")
            node.start().wait_ready(30)
            wait_until("n1 and n2 know each other", lambda: liveness_at(first, "n2") == liveness_at(second, "n1") == "alive", 20)
            check(node.hints() == count, f"{node.name} still has its {count} hints")
        away.start()
        cluster.wait_ready(30)
        say(f"  ok  n3 is back, hints are drained {cluster.drained(20):.1f} s later")
        first.stop(), second.stop()
        homes = [i for i in range(200) if away.get(f"hint-{i}", consistency="one").status == 200]
        wrong = [i for i in homes if away.get(f"hint-{i}", consistency="one").body != f"value {i}".encode()]
        check(len(homes) >= sum(kept) and not wrong, f"alone, it has its {len(homes)} keys {wrong}")


def alone(_options):
    """SIGTERM of a node that still looks for its cluster: it ends with 0 as soon as any other."""
    cluster = Cluster(rf=3)
    try:
        node = cluster.nodes[0].start()
        wait_until("it answers", lambda: node.ask("GET", "/livez").status == 200, 15)
        check(node.ask("GET", "/readyz").status == 503, "it waits for the others")
        begin = time.monotonic()
        code = node.stop(STOP_SECONDS)
        check(code == 0, f"it ends with {code}, {time.monotonic() - begin:.2f} s after SIGTERM")
    finally:
        cluster.close()


def backup(_options):
    """Each node in turn is stopped, copied and started, under load; the whole cluster is lost and comes back from the
    copies. A file copied from a running node without its log is not taken for a backup."""
    with Cluster(rf=3) as cluster:
        before = {f"kept-{i}": f"value {i}".encode() for i in range(200)}
        for key, value in before.items():
            if not cluster.nodes[0].put(key, value).ok:
                raise Failed(f"PUT {key}")
        with Clients(cluster.nodes, count=8) as clients:
            time.sleep(1)
            for node in cluster.nodes:
                node.stop(STOP_SECONDS)
                shutil.copytree(node.data, node.data + ".copy", symlinks=True)
                node.start().wait_ready(30)
                cluster.settle()
        check(not clients.wrong and not clients.failed, f"{clients.requests:,} requests meanwhile, none failed {clients.failed[:2]}")
        hot = cluster.nodes[0].data + ".hot"
        os.mkdir(hot)
        shutil.copy(os.path.join(cluster.nodes[0].data, "identity"), hot)
        source = sqlite3.connect(os.path.join(cluster.nodes[0].data, "a3.db"))
        with sqlite3.connect(os.path.join(hot, "a3.db")) as target:
            source.backup(target)
        target.close(), source.close()
        for node in cluster.nodes:
            node.kill()
            os.rename(node.data, node.data + ".lost")
            os.rename(node.data + ".copy", node.data)
        for node in cluster.nodes:
            node.start()
        cluster.wait_ready(30)
        wrong = [key for node in cluster.nodes for key, value in before.items() if node.get(key).body != value]
        check(not wrong, f"all {len(before)} keys from before the copies are there, at each node {wrong[:3]}")
        check(not any(node.metric("a3_store_set_aside_total") for node in cluster.nodes), "the copies are taken as they are")
        check(cluster.nodes[0].put("after", b"x").ok, "and it goes on")
        first = cluster.nodes[0]
        first.stop(STOP_SECONDS)
        os.rename(first.data, first.data + ".cold")
        os.rename(hot, first.data)
        first.start()
        cluster.wait_ready(60)
        check(first.metric("a3_store_set_aside_total") == 1,
              "a database copied by itself from a running node is set aside; the node comes back as a new instance")


CASES = {"backup": backup, "rolling": rolling, "sigterm": sigterm, "overload": overload, "hints": hints, "alone": alone}


@pytest.mark.parametrize("case", [
    pytest.param(case, id=name, marks=pytest.mark.alone if case in (rolling, overload) else ()) for name, case in CASES.items()
])
def test_lifecycle(case, options):
    debian("wrk", "wrk")
    case(options)
