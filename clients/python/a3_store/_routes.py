"""Chooses which node receives a request."""

from ._clock import monotonic
from ._deadlines import ClusterClock
from ._errors import StoreError, WrongAddress
from ._held_writes import HeldWrites
from ._identity import ClusterIdentity
from ._responses import Response
from ._settings import Address

# How many routes a client caches.
ROUTES_MAX = 20_000
# How long cached routes to a node are ignored after it fails, in seconds.
ROUTE_COOLDOWN = 300
# How long retries skip an unresponsive node, in seconds.
UNRESPONSIVE_COOLDOWN = 2


class Routes:
    """What a client knows about one cluster. A node is identified by the index of its address.

    It caches the home replicas that responses report, because going there directly saves a hop.
    """

    def __init__(self, addresses: list[Address]) -> None:
        node_count = len(addresses)
        if node_count > 1:
            for address in addresses:
                address.headers["A3-Route"] = "true"

        self.addresses = addresses
        self.clock = ClusterClock()
        self.held_writes = HeldWrites.of(addresses)
        self.identity = ClusterIdentity(addresses)
        self.has_connected = False
        self.default_node = 0
        """The node for requests without a route, until it fails."""
        self.homes: dict[str, str] = {}
        self.names: list[str | None] = [None] * node_count
        self.paused_until = [0.0] * node_count
        self.down_until = [0.0] * node_count

    def choose(self, route: str) -> int:
        """Returns the route's home replica if possible, and otherwise the default node.

        If the replica's address is not known yet, tries an address that has not been identified.
        """
        if home := self.homes.get(route):
            target_name = home if home in self.names else None
            for node, name in enumerate(self.names):
                if name == target_name and monotonic() >= self.paused_until[node]:
                    return node
        return self.default_node

    def is_down(self, node: int) -> bool:
        return monotonic() < self.down_until[node]

    def after(self, node: int) -> int:
        count = len(self.names)
        return min(((node + step) % count for step in range(1, count + 1)), key=self.is_down)

    def learn(self, route: str, node: int, response: Response) -> None:
        self.names[node] = response.headers.get("A3-Node") or self.names[node] or ""
        if len(self.homes) >= ROUTES_MAX:
            self.homes = {}

        # A retry or a search may have reached another site, whose advice is wrong for this client.
        is_own_site = node == self.default_node or self.names[node] == self.homes.get(route)
        if is_own_site and (home := response.headers.get("A3-Home")):
            self.homes[route] = home

    def avoid(self, node: int, error: StoreError) -> None:
        self.identity.on_failure(node)
        if error.status != 409:
            self.paused_until[node] = monotonic() + ROUTE_COOLDOWN
        if error.status == 0 or error.code == "wrong-cluster" or isinstance(error, WrongAddress):
            self.down_until[node] = monotonic() + UNRESPONSIVE_COOLDOWN
        if self.default_node == node:  # Otherwise another request has chosen the next node.
            self.default_node = self.after(node)
