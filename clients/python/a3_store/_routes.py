"""The choice of the node."""

from ._clock import monotonic
from ._deadlines import ClusterClock
from ._errors import StoreError, WrongAddress
from ._held_writes import HeldWrites
from ._responses import Response
from ._settings import Address

# How many routes a client remembers, and for how many seconds it routes nothing to a node that has
# failed.
ROUTES_MAX = 20_000
ROUTE_PAUSE = 300
# For how many seconds retries pass over a node that has not responded.
RETRY_PAUSE = 2


class Routes:
    """What a client knows about one cluster. Nodes are indexes of addresses.

    It remembers the home replicas that nodes have named, because a request there saves a hop.
    """

    def __init__(self, addresses: list[Address]) -> None:
        nodes = len(addresses)
        if nodes > 1:
            for address in addresses:
                address.headers["A3-Route"] = "true"
        self.addresses = addresses
        self.clock = ClusterClock()
        self.held_writes = HeldWrites.of(addresses)
        self.has_connected = False
        self.usual = 0
        """The node for requests without a route, until it fails."""
        self.homes: dict[str, str] = {}
        self.names: list[str | None] = [None] * nodes
        self.paused_until, self.down_until = [0.0] * nodes, [0.0] * nodes

    def choose(self, route: str) -> int:
        """Returns the home replica.

        If no address is known to be that node, returns one that is not known at all.
        """
        if home := self.homes.get(route):
            wanted = home if home in self.names else None
            for node, name in enumerate(self.names):
                if name == wanted and monotonic() >= self.paused_until[node]:
                    return node
        return self.usual

    def is_down(self, node: int) -> bool:
        return monotonic() < self.down_until[node]

    def after(self, node: int) -> int:
        count = len(self.names)
        return min(((node + step) % count for step in range(1, count + 1)), key=self.is_down)

    def learn(self, route: str, node: int, response: Response) -> None:
        self.names[node] = response.headers.get("A3-Node") or self.names[node] or ""
        if len(self.homes) >= ROUTES_MAX:
            self.homes = {}
        if home := response.headers.get("A3-Home"):
            self.homes[route] = home

    def avoid(self, node: int, error: StoreError) -> None:
        if error.status != 409:
            self.paused_until[node] = monotonic() + ROUTE_PAUSE
        if error.status == 0 or isinstance(error, WrongAddress):
            self.down_until[node] = monotonic() + RETRY_PAUSE
        if self.usual == node:  # Otherwise another request has chosen the next node.
            self.usual = self.after(node)
