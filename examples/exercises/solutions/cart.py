"""A shopping cart that accepts items even during a partition, and must never lose one."""

from a3_store import Store


class Cart:
    """One session's access to the cart of a user. No two sessions have the same name."""

    def __init__(self, store: Store, user: str, session: str) -> None:
        self.store, self.user, self.session = store, user, session
        # Kept in memory, because a read at `one` can miss even the session's own writes.
        self.added: set[str] = set()

    def add(self, item: str) -> None:
        # Each key has one writer, and each value contains the previous one. So it does no harm
        # that the last write wins.
        self.added.add(item)
        key = f"carts/{self.user}/{self.session}"
        self.store.put(key, json=sorted(self.added), consistency="one")

    def items(self) -> set[str]:
        # A union gives the same result in any order, which makes this a CRDT: a grow-only set.
        return {item for entry in self.store.list(f"carts/{self.user}/") for item in entry.json()}
