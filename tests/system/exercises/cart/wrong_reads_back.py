"""Repeats the write until it sees the item, which proves nothing about the other side."""

from a3_store import Store


class Cart:
    def __init__(self, store: Store, user: str, session: str) -> None:
        self.store, self.user, self.session = store, user, session

    def add(self, item: str) -> None:
        while item not in self.items():
            items = self.items() | {item}
            self.store.put(f"carts/{self.user}", json=sorted(items), consistency="one")

    def items(self) -> set[str]:
        entry = self.store.get(f"carts/{self.user}", consistency="one")
        return set(entry.json()) if entry else set()
