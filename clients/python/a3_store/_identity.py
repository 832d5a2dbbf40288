"""Keeps a client from failing over to another cluster.

Two clusters may share one list of addresses, for example two single nodes on the default ports. So
each request names the cluster that answered first, and the nodes of any other refuse it.
"""

from ._errors import StoreError
from ._responses import Response
from ._settings import Address

CLUSTER_HEADER = "A3-Cluster"


class ClusterIdentity:
    """The cluster that a client means. A node is identified by the index of its address."""

    def __init__(self, addresses: list[Address]) -> None:
        self._addresses = addresses
        self._id: str | None = None
        self._members: set[int] = set()
        """The nodes at which this cluster has answered."""
        self._failed: set[int] = set()
        """The nodes that have failed since it last answered."""
        self._set_header("*")

    def on_success(self, node: int, response: Response) -> None:
        self._failed.clear()
        if self._id and node in self._members:
            return

        # Only the response to `*` names a cluster.
        cluster_id = response.headers.get(CLUSTER_HEADER)
        if cluster_id and not self._id:
            self._id = cluster_id
            self._set_header(cluster_id)
        if cluster_id in (None, self._id):
            self._members.add(node)

    def on_failure(self, node: int) -> None:
        self._failed.add(node)

    def on_refusal(self, node: int, other_id: str) -> StoreError:
        """Returns the error for an attempt that has reached another cluster.

        If that cluster has replaced the client's own, as after a restart of `a3 dev`, the next
        attempt names it.
        """
        self._failed.add(node)
        if node in self._members and len(self._failed) == len(self._addresses):
            self._id = other_id
            self._members = {node}
            self._failed.clear()
            self._set_header(other_id)

        return StoreError(
            f"421 wrong-cluster: {self._addresses[node].url} belongs to another cluster than the "
            "one that this client has been using. If the cluster was rebuilt, restart the "
            "application or create a new client. Otherwise, start the original cluster again, "
            "and list only its nodes in A3_HOST",
            421,
            "wrong-cluster",
        )

    def _set_header(self, value: str) -> None:
        if len(self._addresses) > 1:  # With one address, there is nowhere to fail over to.
            for address in self._addresses:
                address.headers[CLUSTER_HEADER] = value
