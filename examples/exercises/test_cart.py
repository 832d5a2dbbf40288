"""A cart holds exactly what its user has added, on whichever side of a partition."""

from collections.abc import Iterable
from itertools import product
from typing import NamedTuple

import pytest
from a3_store import Store
from a3_store.testing import Cluster
from schedules import Schedule, load

NODES = {"phone": 1, "laptop": 2, "checkout": 3}
ITEMS = ["tea", "jam", "mug", "pen", "hat"]


class Plan(NamedTuple):
    """The sessions that add an item before, during and after the partition."""

    before: tuple[str, ...]
    during: tuple[str, ...]
    after: tuple[str, ...]


PLANS = [
    Plan(before, during, after)
    for before, after in [((), ()), (("phone",), ()), (("laptop",), ("phone",))]
    for length in (1, 2, 3)
    for during in product(["phone", "laptop"], repeat=length)
]


def test_cart_stores_an_item_during_a_partition(cluster: Cluster, stores: dict[str, Store]) -> None:
    # This comes first, because the next test takes minutes if each `add` waits for a timeout.
    ada = Customer(cluster, stores, "ada")
    with cluster.cut(1):
        ada.shop(["phone"], "while n1 is cut off")

    check_carts(cluster, [ada])


def test_cart_keeps_items_from_both_sides_of_a_partition(
    cluster: Cluster, stores: dict[str, Store]
) -> None:
    # A partition takes seconds to set up, so all plans share one, each with its own customer.
    customers = {
        plan: Customer(cluster, stores, f"ada-{number:02}") for number, plan in enumerate(PLANS, 1)
    }

    for plan, customer in customers.items():
        customer.shop(plan.before, "before the partition")
    with cluster.cut(1):
        for plan, customer in customers.items():
            customer.shop(plan.during, "while n1 is cut off")
    for plan, customer in customers.items():
        customer.shop(plan.after, "after the partition")

    check_carts(cluster, customers.values())


def test_cart_keeps_items_when_a_replica_lags(cluster: Cluster, stores: dict[str, Store]) -> None:
    ada = Customer(cluster, stores, "ada")
    ada.shop(["phone"], "while all nodes are healthy")
    with cluster.freeze(1):
        ada.shop(["phone", "phone"], "while n1's disk is frozen")

    check_carts(cluster, [ada])


def test_users_have_separate_carts(cluster: Cluster, stores: dict[str, Store]) -> None:
    ada = Customer(cluster, stores, "ada")
    adam = Customer(cluster, stores, "adam")
    adam.shop(["phone"], "while all nodes are healthy")
    ada.schedule.log += adam.schedule.log

    check_carts(cluster, [ada, adam])


def check_carts(cluster: Cluster, customers: Iterable["Customer"]) -> None:
    cluster.run("repair", "--wait")  # Runs anti-entropy now, so that all replicas agree.

    for customer in customers:
        schedule = customer.schedule
        # The checkout goes first, because a device that has added items may never be used again.
        for session in ("checkout", "laptop", "phone"):
            cart = customer.carts[session]
            items = set(schedule.call(f"The {session}", cart.items) or ())
            added = customer.added
            outcome = f"{schedule.key} added {sorted(added)}; the {session} shows {sorted(items)}."
            schedule.require(items >= added, "the cart keeps every item", outcome)
            schedule.require(items <= added, "the cart holds only what its user added", outcome)


class Customer:
    """A user with one session on each node."""

    def __init__(self, cluster: Cluster, stores: dict[str, Store], user: str) -> None:
        self.schedule = Schedule(cluster, user)
        self.added: set[str] = set()
        self.carts = {
            session: self.schedule.call(
                f"The {session}", load("cart").Cart, store, user, f"{user}-{session}"
            )
            for session, store in stores.items()
        }

    def shop(self, sessions: Iterable[str], when: str) -> None:
        """Adds a new item in each of these sessions."""
        for session in sessions:
            item = ITEMS[len(self.added)]
            name = f"{self.schedule.key}'s {session}"
            self.schedule.log.append(f"{name} adds {item} at n{NODES[session]} {when}")
            self.schedule.call(name, self.carts[session].add, item)
            self.added.add(item)


@pytest.fixture
def stores(cluster: Cluster) -> dict[str, Store]:
    return {session: cluster.connect(node) for session, node in NODES.items()}
