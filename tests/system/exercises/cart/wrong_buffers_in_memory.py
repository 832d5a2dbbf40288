"""Keeps an item in memory if no majority is reachable, until the session is used again."""

import contextlib

from a3_store import Store, StoreError


class Cart:
    def __init__(self, store: Store, user: str, session: str) -> None:
        self.store, self.user, self.session = store, user, session
        self.unsaved: list[str] = []

    def add(self, item: str) -> None:
        self.unsaved.append(item)
        with contextlib.suppress(StoreError):
            self.save()

    def items(self) -> set[str]:
        self.save()
        return {entry.json() for entry in self.store.list(f"carts/{self.user}/")}

    def save(self) -> None:
        while self.unsaved:
            item = self.unsaved[-1]
            self.store.put(f"carts/{self.user}/{item}", json=item, consistency="linearizable")
            self.unsaved.pop()
