"""Keeps the carts in the memory of one process."""

from a3_store import Store

CARTS: dict[str, set[str]] = {}


class Cart:
    def __init__(self, store: Store, user: str, session: str) -> None:
        self.store, self.user, self.session = store, user, session

    def add(self, item: str) -> None:
        CARTS.setdefault(self.user, set()).add(item)

    def items(self) -> set[str]:
        return CARTS.get(self.user, set())
