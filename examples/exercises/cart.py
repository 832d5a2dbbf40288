"""A shopping cart that accepts items even during a partition, and must never lose one."""

from a3_store import Store


class Cart:
    """One session's access to the cart of a user. No two sessions have the same name."""

    def __init__(self, store: Store, user: str, session: str) -> None:
        self.store, self.user, self.session = store, user, session

    def add(self, item: str) -> None:
        items = self.items() | {item}
        self.store.put(f"carts/{self.user}", json=sorted(items), consistency="one")

    def items(self) -> set[str]:
        entry = self.store.get(f"carts/{self.user}", consistency="one")
        return set(entry.json()) if entry else set()
