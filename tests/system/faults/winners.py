"""Conditions at large: one of many creates a key, and ETags stay dead."""

import random
import threading
import time
from collections import Counter as Tally

from cluster import Client, Cluster, Failed, check, path_of, say, wait_until

from .crowd import Crowd
from .versions import Versions

NOTHING_THERE = {"If-None-Match": "*"}


def match(*versions):
    return {"If-Match": ", ".join(f'"{version}"' for version in versions)}


def read(node, key):
    """A linearizable read, asked for until a majority can be had."""

    def answer():
        found = node.get(key, consistency="linearizable")
        return found if found.status in (200, 404) else None

    return wait_until(f"{node.name} reads {key}", answer, 20)


# --- absent ----------------------------------------------------------------------------------------------------------


def absent(options):
    """60 PUTs with If-None-Match: * at once at three nodes: one 201, the others 412 or 409; also with a node killed."""
    with Cluster(rf=3) as cluster, Crowd(cluster.nodes, 60) as crowd:
        rng, statuses = random.Random(options.seed), Tally()
        for turn in range(50):
            statuses += one_creates(cluster, crowd, f"absent-{turn}")
        # Two proposers can meet on a busy machine, about once in 1,000 requests.
        check(statuses[504] <= 15, f"50 keys, and at most 15 of 3,000 outcomes are unknown: {dict(statuses)}")
        statuses = Tally()
        for turn in range(6 if options.ci else 30):
            victim = cluster.nodes[turn % 3]

            def strike():
                time.sleep(rng.uniform(0, 0.03))
                victim.kill()

            statuses += one_creates(cluster, crowd, f"absent-killed-{turn}", strike, victim)
        say(f"  ok  {turn + 1} keys, each while a node is killed: {dict(statuses)}")


def one_creates(cluster, crowd, key, strike=None, victim=None):
    """All create this key at once, and something happens meanwhile; how many were answered which status."""

    def create(index, _node, client):
        return client.ask("PUT", path_of(key), f"by {index}".encode(), NOTHING_THERE)

    answers = crowd.together(create, strike or (lambda: None))
    if victim:
        victim.start().wait_ready()
    statuses = Tally(answer.status for answer in answers)
    winners = [i for i, answer in enumerate(answers) if answer.ok]
    unknown = [i for i, answer in enumerate(answers) if answer.outcome == "unknown"]
    title = f"{key}: {dict(statuses)}"
    # On a busy machine, nodes may find different ones slow, and so choose two proposers.
    overtaken = [i for i in unknown if b"another node wrote this key" in answers[i].body]
    decided = {answer.status for i, answer in enumerate(answers) if i not in overtaken}
    if victim is None and (not winners + overtaken or decided - {201, 412, 409}):
        raise Failed(f"{title}: {[answers[i].body for i in unknown]}")
    if len(winners) > 1:
        raise Failed(f"{title}: {winners} all created it: {[answers[i] for i in winners]}")
    # None means that there is no value.
    reads = [read(node, key) for node in cluster.nodes]
    found = {(answer.body if answer.ok else None, answer.version) for answer in reads}
    if len(found) != 1:
        raise Failed(f"{title}: the nodes differ: {found}")
    body, version = found.pop()
    met = {answer.version for answer in answers if answer.status == 412}
    told = {answers[i].version for i in winners} | met
    if told - {version}:
        raise Failed(f"{title}: read {version} {body!r}, but told of {told}")
    allowed = [f"by {i}".encode() for i in winners or unknown] + [None] * (not winners)
    if body not in allowed:
        raise Failed(f"{title}: read {body!r}; created by {winners}, unknown {unknown}")
    return statuses


# --- etags -----------------------------------------------------------------------------------------------------------


class Reborn:
    """One client that creates, replaces and deletes one key over and over, and tries the ETags of the past."""

    def __init__(self, index, nodes, versions):
        self.key, self.rng, self.versions = f"reborn-{index}", random.Random(index), versions
        self.clients = [Client(node.http, 5) for node in nodes]
        self.dead, self.never, self.sent, self.lives, self.refused = [], set(), 0, 0, 0

    def ask(self, method, headers, **query):
        self.sent += 1
        body = f"{self.key} {self.sent}".encode() if method == "PUT" else None
        answer = self.rng.choice(self.clients).ask(method, path_of(self.key, **query), body, headers)
        if answer.ok and method != "GET":
            self.versions.note(self.key, answer.version, body)
        elif answer.outcome == "not_applied" and body:
            self.never.add(body)
        return answer

    def look(self):
        """What stands there; None where a majority cannot be had."""
        answer = self.ask("GET", {}, consistency="linearizable")
        if answer.status not in (200, 404):
            time.sleep(0.01)
            return None
        self.versions.note_read(self.key, answer)
        if answer.body in self.never:
            raise Failed(f"{self.key}: refused for good, and there after all: {answer}")
        return answer

    def live(self):
        """One step: whatever stands there becomes something else; then no ETag of the past is taken for it."""
        before = self.look()
        if before is None:
            return
        if before.status == 404:
            answer = self.ask("PUT", NOTHING_THERE)
            self.lives += answer.ok
        else:
            answer = self.ask(self.rng.choice(("PUT", "DELETE")), match(before.version))
        if answer.ok and before.version:
            self.dead.append(before.version)
        if self.dead:
            self.try_dead(self.dead[-500:])
            self.try_dead([self.rng.choice(self.dead)])

    def try_dead(self, old):
        answer = self.ask(self.rng.choice(("PUT", "DELETE")), match(*old))
        self.refused += answer.status == 412
        # Whatever the response, no read may ever return this value.
        self.never.add(f"{self.key} {self.sent}".encode())
        if answer.ok:
            raise Failed(f"{self.key}: of {len(old)} ETags of the past one is taken again: {answer}")


def etags(options):
    """Keys deleted and created again by condition, nodes killed: no ETag comes back to life or has two values."""
    with Cluster(rf=3) as cluster:
        versions, wrong, going = Versions(), [], [True]
        keys = [Reborn(index, cluster.nodes, versions) for index in range(6)]

        def work(key):
            while going[0]:
                try:
                    key.live()
                except Exception as problem:
                    wrong.append(str(problem) if isinstance(problem, Failed) else repr(problem))

        workers = [threading.Thread(target=work, args=(key,), daemon=True) for key in keys]
        for worker in workers:
            worker.start()
        end, kills = time.monotonic() + (10 if options.ci else 40), 0
        while time.monotonic() < end:
            victim = cluster.nodes[kills % 3]
            victim.kill()
            time.sleep(0.5)
            victim.start().wait_ready()
            kills += 1
            before = [key.refused for key in keys]
            wait_until("every key goes on", lambda: wrong or all(k.refused > b + 2 for k, b in zip(keys, before)), 20)
            if wrong:
                break
        going[0] = False
        for worker in workers:
            worker.join(20)
        cluster.settle()
        lives, refused = sum(key.lives for key in keys), sum(key.refused for key in keys)
        say(f"      {kills} kills, {lives} lives of {len(keys)} keys, {refused} tries with old ETags refused")
        if wrong:
            raise Failed("; ".join(wrong[:3]))
        check(not versions.wrong, f"{len(versions.contents)} versions, each of one value {versions.wrong[:3]}")
        old = sum(len(key.dead) for key in keys)
        for key in keys:
            # All copies are available now. A write with an old ETag must fail with 412, and with no
            # other status.
            answers = Tally(key.ask("PUT", match(version)).status for version in key.dead)
            if set(answers) - {412}:
                raise Failed(f"{key.key}: with each of its old ETags {dict(answers)}")
        check(old > 0, f"each of {old} old ETags by itself, at the end: 412")
