"""Gives each session a key, but trusts a read at `one` to see the session's own writes."""

from a3_store import Store


class Cart:
    def __init__(self, store: Store, user: str, session: str) -> None:
        self.store, self.user, self.session = store, user, session

    def add(self, item: str) -> None:
        key = f"carts/{self.user}/{self.session}"
        entry = self.store.get(key, consistency="one")
        items = entry.json() if entry else []
        self.store.put(key, json=[*items, item], consistency="one")

    def items(self) -> set[str]:
        return {item for entry in self.store.list(f"carts/{self.user}/") for item in entry.json()}
