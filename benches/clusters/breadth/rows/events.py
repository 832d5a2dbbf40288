"""The time from the start of a write until the last watcher has its event."""

import contextlib
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from statistics import median

from cluster import wait_until

from .. import data
from ..clients.etcd_grpc import EtcdGrpc
from ..clients.rest import Rest
from ..clients.watchers import Watchers, a3_watcher, etcd_watcher, send_get
from ..feature import TIME, Feature, Inputs, Sample
from ..stores import Stores

INPUTS = Inputs((1, 100), "{} watching")
WRITES = 9
# New watches catch up on their own, before a node serves them from a shared feed.
WARMUP_WRITES = 6
# Long enough that a store does not treat the next write as part of a burst.
PAUSE_SECONDS = 0.05


def event_delay(stores: Stores, writer: Rest | EtcdGrpc, watchers: Watchers, key: str) -> float:
    """Writes in another thread, because an event may arrive before the write's response. The value is the key too."""

    def write() -> float:
        began = time.perf_counter()
        writer.put(key, key.encode().ljust(data.SMALL_VALUE_BYTES))
        return began

    write_start = stores.shared(ThreadPoolExecutor, 1).submit(write)
    watchers.wait_for(key.encode())
    arrived = time.perf_counter()
    return arrived - write_start.result()


def median_delay(stores: Stores, writer: Rest | EtcdGrpc, watchers: Watchers, prefix: str, pause: float) -> Sample:
    delays = []
    with contextlib.closing(watchers):
        for key in data.entries(f"{prefix}warmup/", WARMUP_WRITES):
            event_delay(stores, writer, watchers, key)
            time.sleep(PAUSE_SECONDS)

        for key in data.entries(prefix, WRITES):
            time.sleep(pause)
            delays.append(event_delay(stores, writer, watchers, key))
    return {TIME: median(delays)}


def watch(pause: float, stores: Stores, count: int) -> Sample:
    prefix = data.new_prefix()
    watchers = Watchers([a3_watcher(stores.a3, prefix) for _ in range(count)])
    return median_delay(stores, stores.shared(Rest, stores.a3), watchers, prefix, pause)


def etcd_watch(pause: float, stores: Stores, count: int) -> Sample:
    prefix = data.new_prefix()
    watchers = Watchers([etcd_watcher(stores.etcd, prefix) for _ in range(count)])
    return median_delay(stores, stores.shared(EtcdGrpc, stores.etcd), watchers, prefix, pause)


def long_poll(stores: Stores, count: int) -> Sample:
    rest = stores.shared(Rest, stores.a3)
    gauge = f'a3_watches{{kind="long_poll"}} {count}\n'.encode()
    delays = []
    for key in data.entries(data.new_prefix(), WRITES):
        with contextlib.closing(Watchers([send_get(stores.a3, f"/kv/{key}?wait=60s") for _ in range(count)])) as watchers:
            wait_until("the long polls are waiting", lambda: gauge in rest.send("GET", "/metrics").body, 30, every=0.005)
            time.sleep(PAUSE_SECONDS)
            delays.append(event_delay(stores, rest, watchers, key))
    return {TIME: median(delays)}


FEATURES = [
    Feature("watch", INPUTS, partial(watch, PAUSE_SECONDS), "etcd's watch", partial(etcd_watch, PAUSE_SECONDS)),
    Feature("watch-burst", INPUTS, partial(watch, 0), "etcd's watch", partial(etcd_watch, 0)),
    Feature("long-poll", INPUTS, long_poll, "etcd's watch", partial(etcd_watch, PAUSE_SECONDS)),
]
