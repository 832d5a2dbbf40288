"""Stores each item under its own key."""

from a3_store import Store


class Cart:
    def __init__(self, store: Store, user: str, session: str) -> None:
        self.store, self.user, self.session = store, user, session

    def add(self, item: str) -> None:
        self.store.put(f"carts/{self.user}/{item}", item, consistency="one")

    def items(self) -> set[str]:
        return {entry.text() for entry in self.store.list(f"carts/{self.user}/")}
