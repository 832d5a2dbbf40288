"""Takes the first free number, which the other side of a partition takes too."""

from a3_store import Store


class Cart:
    def __init__(self, store: Store, user: str, session: str) -> None:
        self.store, self.user, self.session = store, user, session

    def add(self, item: str) -> None:
        number = 0
        while self.store.exists(f"carts/{self.user}/{number}", consistency="one"):
            number += 1
        self.store.put(f"carts/{self.user}/{number}", item, consistency="one")

    def items(self) -> set[str]:
        return {entry.text() for entry in self.store.list(f"carts/{self.user}/")}
