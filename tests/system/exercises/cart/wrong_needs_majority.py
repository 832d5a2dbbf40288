"""Merges atomically, which only the larger side of a partition can do."""

from a3_store import Store


class Cart:
    def __init__(self, store: Store, user: str, session: str) -> None:
        self.store, self.user, self.session = store, user, session

    def add(self, item: str) -> None:
        self.store.merge(f"carts/{self.user}", {item: True})

    def items(self) -> set[str]:
        entry = self.store.get(f"carts/{self.user}")
        return set(entry.json()) if entry else set()
