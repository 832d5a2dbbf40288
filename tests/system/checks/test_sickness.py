"""What applications see when a single node's disk is slow or full, through the Python package and Django."""

import contextlib
import functools
import itertools
import time
import urllib.parse
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

import django.conf
import django.core.cache
import pytest
from a3_store import StoreError
from a3_store.testing import Cluster
from cluster import Answer, Client, aim, check, path_of, program
from django.contrib.sessions.backends.base import UpdateError
from django.contrib.sessions.backends.cache import KEY_PREFIX, SessionStore
from slow_disk import DevDisks

ALL_NODES = (1, 2, 3)
DEGRADED_NODE = 2
# The first two home replicas of a key, by the role that the degraded node has for it.
HOMES = {"proposer": ["n2", "n3"], "acceptor": ["n1", "n2"]}
STALL_MS = 1800
SLOW_SYNCS_MS = (700, 1300, 1900)
# A write that outlives its client has ended after the node's timeout and patience.
SETTLE_SECONDS = 6
# After this long without a write, a proposer needs its own disk before it can start a ballot.
IDLE_SECONDS = 3

Calls = dict[str, Callable[[], object]]
with_two_and_three_copies = pytest.mark.parametrize("copies", [2, 3])


@dataclass
class Outcome:
    call: str
    seconds: float
    error: StoreError | None


class Application:
    """A cluster, with a client and a Django cache that have the default options."""

    def __init__(self, cluster: Cluster, disks: DevDisks) -> None:
        self.cluster = cluster
        self.disks = disks
        self.store = cluster.connect()
        self._numbers = itertools.count(10**8)

        # Keys are stored under their own names, so that a case can choose their replicas.
        options = {"OPTIONS": {"prefix": ""}, "KEY_FUNCTION": lambda key, *_: key}
        cache = {"BACKEND": "a3_store.django.Cache", "LOCATION": cluster.addresses, **options}
        django.conf.settings.configure(CACHES={"default": cache}, SECRET_KEY="secret")
        self.cache = django.core.cache.cache

    def ask(self, method: str, path: str, headers: dict[str, str] | None = None) -> Answer:
        """Sends one request to n1, without retries."""
        with contextlib.closing(Client(urllib.parse.urlsplit(self.cluster.addresses[0]).port, timeout=30)) as client:
            answer: Answer = client.ask(method, path, headers=headers)
            return answer

    def new_key(self, role: str, prefix: str = "") -> str:
        while True:
            key = f"{prefix}{next(self._numbers)}"
            if self.ask("GET", f"/cluster/placement?key={key}").json()["home_replicas"][:2] == HOMES[role]:
                return key

    def settle(self) -> None:
        """Heals all faults, and waits until no abandoned write can be running."""
        self.disks.set_sync_ms(0, *ALL_NODES)
        self.cluster.heal()
        time.sleep(SETTLE_SECONDS)

    def final_value(self, key: str) -> bytes | None:
        entry = self.cluster.connect(timeout=30).get(key, consistency="linearizable")
        return entry.value if entry else None

    def calls_with_fallback(self, role: str, has_majority: bool = True) -> Calls:
        """Returns Django's calls that need no majority of the home replicas, except to tell who has deleted a key."""
        keys = [self.new_key(role) for _ in range(4)]

        def set_and_delete() -> None:
            self.cache.set(keys[1], "value")
            assert self.cache.delete(keys[1]) or not has_majority
            assert keys[1] not in self.cache

        def write_many() -> None:
            self.cache.set_many({keys[2]: "value"})
            self.cache.delete_many([keys[2]])

        return {
            "cache.set": lambda: self.cache.set(keys[0], "value"),
            "cache.delete": set_and_delete,
            "cache.set_many": write_many,
            "cache.get_or_set": lambda: self.cache.get_or_set(keys[3], "value"),
            "session": log_in_and_out,
        }

    def atomic_calls(self, role: str) -> Calls:
        """Returns the calls that need a majority of the home replicas."""
        keys = [self.new_key(role) for _ in range(4)]
        self.cache.set_many({keys[0]: 0, keys[1]: 0})

        def lock() -> None:
            with self.store.lock(self.new_key(role), wait=4):
                pass

        return {
            "cache.incr": lambda: self.cache.incr(keys[0]),
            "cache.touch": lambda: self.cache.touch(keys[1]),
            "cache.add": lambda: self.cache.add(self.new_key(role), "value"),
            "add": lambda: self.store.add(keys[2]),
            "lock": lock,
        }


@contextlib.contextmanager
def application(copies: int, **settings: str) -> Iterator[Application]:
    disks = DevDisks()
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("A3_BINARY", program())
        with contextlib.closing(Cluster(copies=copies, settings={**disks.variables, **settings})) as cluster:
            yield Application(cluster, disks)


def log_in_and_out() -> None:
    session = SessionStore()
    session.create()
    session["user"] = "ada"
    session.save()
    assert SessionStore(session.session_key).get("user") == "ada"
    session.flush()


def for_both_roles(*groups: Callable[[str], Calls]) -> Calls:
    return {f"{name} ({role})": call for role in HOMES for group in groups for name, call in group(role).items()}


def outcome_of(name: str, call: Callable[[], object]) -> Outcome:
    started_at = time.monotonic()
    try:
        call()
    except StoreError as error:
        return Outcome(name, time.monotonic() - started_at, error)
    return Outcome(name, time.monotonic() - started_at, None)


def run_together(calls: Calls, rounds: int = 1) -> list[Outcome]:
    """Repeats each call in a thread of its own."""
    def repeat(name: str) -> list[Outcome]:
        return [outcome_of(name, calls[name]) for _ in range(rounds)]

    with ThreadPoolExecutor(len(calls)) as pool:
        return list(itertools.chain.from_iterable(pool.map(repeat, calls)))


def check_all_succeed(outcomes: list[Outcome]) -> None:
    failures = [f"\n{outcome.call}: {outcome.error}" for outcome in outcomes if outcome.error]
    check(not failures, f"{len(failures)} of {len(outcomes)} calls failed{''.join(failures)}")


@with_two_and_three_copies
def test_refused_write(copies: int) -> None:
    """An increment that is told `not_applied` is never applied, even if it is retried during a stall."""
    # The first attempt's timeout, the delay until the retry, and the retry's timeout. Some retries overlap the first attempt.
    schedules = list(itertools.product(("600ms", "1200ms", None), (0.3, 0.8, 1.4), ("300ms", "900ms", None)))

    def attempt(key: str, delay: float, timeout: str | None) -> str:
        time.sleep(delay)
        query = {"timeout": timeout} if timeout else {}
        return str(app.ask("PATCH", path_of(key, add=1, **query), {"Idempotency-Key": key}).outcome)

    with application(copies) as app:
        keys = {app.new_key(role): schedule for role in HOMES for schedule in schedules}
        time.sleep(IDLE_SECONDS)

        with app.disks.stall(STALL_MS, DEGRADED_NODE), ThreadPoolExecutor(2 * len(keys)) as pool:
            attempts = {
                key: [pool.submit(attempt, key, 0, first_timeout), pool.submit(attempt, key, delay, retry_timeout)]
                for key, (first_timeout, delay, retry_timeout) in keys.items()
            }
        app.settle()

        outcomes = {key: {future.result() for future in futures} for key, futures in attempts.items()}
        refused = [key for key in keys if outcomes[key] == {"not_applied"}]
        acknowledged = [key for key in keys if "applied" in outcomes[key]]
        aim(bool(refused), f"both attempts of {len(refused)} increments are refused")
        check(all(app.final_value(key) is None for key in refused), "none of them is applied")
        check(all(app.final_value(key) == b"1" for key in acknowledged), f"{len(acknowledged)} others are applied once")


@with_two_and_three_copies
@pytest.mark.parametrize("fault", ["one-stalls", "all-stall", "all-300ms"])
def test_healthy_cluster(fault: str, copies: int) -> None:
    """Neither a stall of 1.8 s nor syncs of 300 ms on every disk fail a call."""
    with application(copies) as app:
        calls = for_both_roles(app.calls_with_fallback, app.atomic_calls)

        if fault == "all-300ms":
            app.disks.set_sync_ms(300, *ALL_NODES)
            outcomes = run_together(calls, rounds=3)
        else:
            with app.disks.stall(STALL_MS, *(ALL_NODES if fault == "all-stall" else [DEGRADED_NODE])):
                outcomes = run_together(calls, rounds=3)

        check_all_succeed(outcomes)


@with_two_and_three_copies
def test_abandoned_create(copies: int) -> None:
    """A client gives up on a create while the proposer's disk stalls, and deletes the key. The key stays deleted."""
    with application(copies) as app:
        key = app.new_key("proposer")
        impatient_store = app.cluster.connect(1, timeout=1.2)
        time.sleep(IDLE_SECONDS)

        with app.disks.stall(STALL_MS, DEGRADED_NODE):
            create = outcome_of("create", lambda: impatient_store.swap(key, None, "value"))
            app.store.delete(key)
        app.settle()

        aim(create.error is not None, f"the client gives up on the create: {create.error}")
        check(app.final_value(key) is None, "the key stays deleted")


@with_two_and_three_copies
@pytest.mark.parametrize("disk", ["full", *(f"{sync_ms}ms" for sync_ms in SLOW_SYNCS_MS)])
def test_one_disk(disk: str, copies: int) -> None:
    """Django's sessions and plain writes work. On a full disk, counters and locks work too, or their error names it."""
    with application(copies) as app:
        calls = for_both_roles(functools.partial(app.calls_with_fallback, has_majority=copies == 3))
        atomic_calls = for_both_roles(app.atomic_calls)

        if disk != "full":
            app.disks.set_sync_ms(int(disk.removesuffix("ms")), DEGRADED_NODE)
            check_all_succeed(run_together(calls, rounds=2))
            return

        app.cluster.fill(DEGRADED_NODE)
        outcomes = run_together(calls | atomic_calls, rounds=2)

        if copies == 2:
            errors = [str(outcome.error) for outcome in outcomes if outcome.error and outcome.call in atomic_calls]
            vague_errors = [error for error in errors if "disk" not in error]
            check(not vague_errors, f"{len(vague_errors)} of {len(errors)} errors do not name the disk {vague_errors[:1] or ''}")
            outcomes = [outcome for outcome in outcomes if outcome.call in calls]

        check_all_succeed(outcomes)
        slowest = max(outcome.seconds for outcome in outcomes if outcome.call.startswith("cache.set "))
        aim(slowest < 1.5, f"the slowest cache.set took {slowest:.1f} s")


@with_two_and_three_copies
@pytest.mark.parametrize("sync_ms", SLOW_SYNCS_MS)
def test_logout(sync_ms: int, copies: int) -> None:
    """With one slow disk, a request that saves the session 1.5 s after a logout began does not undo it."""
    def log_in(role: str) -> SessionStore:
        key = app.new_key(role, KEY_PREFIX)
        app.cache.set(key, {"user": "ada"})
        session = SessionStore(key.removeprefix(KEY_PREFIX))
        session["page"] = "cart"
        return session

    def save_late(session: SessionStore) -> None:
        time.sleep(1.5)
        # Django ends such a request with `SessionInterrupted`.
        with contextlib.suppress(UpdateError):
            session.save()

    with application(copies) as app:
        sessions = [log_in(role) for role in HOMES for _ in range(3)]
        calls: Calls = {}
        for session in sessions:
            calls[f"logout {session.session_key}"] = SessionStore(session.session_key).flush
            calls[f"save {session.session_key}"] = functools.partial(save_late, session)

        app.disks.set_sync_ms(sync_ms, DEGRADED_NODE)
        outcomes = run_together(calls)
        app.settle()

        check_all_succeed(outcomes)
        undone = [session for session in sessions if app.final_value(session.cache_key)]
        check(not undone, f"{len(undone)} of {len(sessions)} logouts are undone")


def test_short_cut() -> None:
    """Soon after a cut of under a second, an increment of the affected key succeeds."""
    with application(copies=2) as app, ThreadPoolExecutor(2) as pool:
        key = app.new_key("acceptor")
        app.store.add(key)

        # `a3 dev cut` returns only once the nodes have noticed the cut.
        cut = pool.submit(app.cluster.cut, DEGRADED_NODE)
        time.sleep(0.3)
        interrupted_increment = pool.submit(app.ask, "PATCH", path_of(key, add=1))
        time.sleep(0.4)
        app.cluster.heal()
        increment = outcome_of("add", lambda: app.store.add(key))

        check_all_succeed([increment])
        aim(increment.seconds < 1.5, f"it took {increment.seconds:.1f} s")
        cut.exception()  # It may complain that the cut has healed too soon.
        interrupted_increment.result()


def test_reads_beside_slow_increments() -> None:
    """On small nodes with one slow disk, 30 increments per second cause no 503 for a GET of another key."""
    increment_count = 240

    with application(copies=2, MEMORY_BYTES_MAX="256MiB") as app, ThreadPoolExecutor(increment_count) as pool:
        counter = app.new_key("acceptor")
        other_key = app.new_key("acceptor")
        app.store.put(other_key, "value")
        app.disks.set_sync_ms(max(SLOW_SYNCS_MS), DEGRADED_NODE)

        reads = []
        for number in range(increment_count):
            pool.submit(app.ask, "PATCH", path_of(counter, add=1))
            if number % 6 == 0:
                reads.append(pool.submit(app.ask, "GET", path_of(other_key)))
            time.sleep(1 / 30)

        failures = [read.result() for read in reads if not read.result().ok]
        check(not failures, f"{len(failures)} of {len(reads)} GETs failed {failures[:1] or ''}")
