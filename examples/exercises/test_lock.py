from contextlib import suppress

from a3_store import ConditionFailed, LockLost
from lock import publish, read


class PausingStore:
    """A client that pauses just before its first write, as in a long garbage collection."""

    def __init__(self, store, meanwhile):
        self.store, self.meanwhile = store, meanwhile

    def __getattr__(self, name):
        if self.meanwhile and name in ("put", "put_many", "swap", "update", "merge"):
            self.meanwhile()
            self.meanwhile = None
        return getattr(self.store, name)


def test_report_survives_when_an_earlier_holder_wakes_up(a3_cluster):
    first, second = a3_cluster.connect(1, timeout=30), a3_cluster.connect(2, timeout=30)

    def second_worker_takes_over():
        with a3_cluster.cut(1):  # The first worker cannot renew its lock, which expires.
            publish(second, "new")

    with suppress(ConditionFailed, LockLost):
        publish(PausingStore(first, second_worker_takes_over), "old")
    assert read(second) == "new", "a worker that lost its lock must not overwrite the report"


def test_later_holder_replaces_the_report(a3_cluster):
    store = a3_cluster.connect()
    for text in ("old", "new"):
        publish(store, text)
        assert read(store) == text
