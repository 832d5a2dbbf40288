"""A member of a string `Enum` stands for its value, as in any other library."""

from enum import Enum
from typing import Any

from a3_store import Store
from a3_store.testing import Cluster


def member(text: str) -> Any:
    class Names(str, Enum):
        MEMBER = text

    return Names.MEMBER


def test_enum_as_a_prefix(store: Store, key: str) -> None:
    store.put_many({key + "ada": "1", key + "bob": "2"})

    assert list(store.keys(member(key))) == [key + "ada", key + "bob"]
    assert [entry.key for entry in store.list(member(key), after=member(key + "ada"))] == [key + "bob"]
    assert len(store.mirror(member(key))) == 2
    assert store.delete_prefix(member(key)) == 2
    assert not list(store.keys(key))


def test_enum_as_a_key_and_as_options(store: Store, key: str) -> None:
    version = store.put(member(key), member("1"), consistency=member("all"))

    store.put(member(key), "2", if_match=member(version), ttl=member("keep"))

    assert [entry.text() for entry in store.list(key)] == ["2"]


def test_enum_as_an_argument_of_a_test_cluster(healthy: Cluster, store: Store, key: str) -> None:
    store.put(key, "stored")

    assert healthy.run("get", member(key)).strip() == "stored"
