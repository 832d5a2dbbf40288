"""Redirects clients without explicit addresses to the test cluster, to protect real data.

New clients and child processes find the cluster in the environment. Because A3_HOST is set, a
loader of `.env` files leaves it alone. A client that already exists has read the environment, so
it follows the list of running clusters instead.

An address can still lead to real data, for example if it comes from a `.env` file or belongs to a
process that started earlier. So during tests, the writes of such clients name the test clusters,
and no other cluster accepts them.
"""

import json
import os
from collections.abc import Mapping

from ._errors import StoreError
from ._io import Signal

CLUSTER_IDS = "A3_TEST_CLUSTER_ID"
"""Lists the clusters that tests may write to, separated by commas."""
NO_CLUSTER = "none"
"""Its value while tests are running, but no test cluster is."""
VARIABLES = ("A3_HOST", "A3_DEV_DIR", "A3_TOKEN", "A3_CA_FILE", CLUSTER_IDS)
TEST_CLUSTER = "A3_TEST_CLUSTER"
"""Holds all variables of the test cluster as JSON. The JavaScript package uses it too."""

active: tuple["Redirect", ...] = ()
"""One for each running test cluster. The newest one applies."""
has_been_active = False
_history: list["Redirect"] = []
"""The redirects that this process has begun, oldest first."""
_change = Signal()
outer_clusters = os.environ.get(CLUSTER_IDS)
"""The value of CLUSTER_IDS between tests. It is kept here, as a test may clear the environment."""


class Redirect:
    def __init__(self, variables: Mapping[str, str]) -> None:
        self.variables = variables
        self.regular_host: str | None = (
            active[0].regular_host if active else os.environ.get("A3_HOST")
        )

        # A3_TOKEN and A3_CA_FILE stay unchanged, because clients of other clusters need them.
        self.exported = {
            "A3_HOST": variables["A3_HOST"],
            "A3_DEV_DIR": variables["A3_DEV_DIR"],
            CLUSTER_IDS: variables[CLUSTER_IDS],
            TEST_CLUSTER: json.dumps(variables),
        }
        self.replaced = {name: os.environ.get(name) for name in self.exported}
        os.environ.update(self.exported)

        _history.append(self)
        publish((*active, self))

    def end(self) -> None:
        publish(tuple(other for other in active if other is not self))
        restore_environment()


def find(url: str) -> Redirect | None:
    """Returns the redirect of the running test cluster that has this address."""
    for redirect in active:
        if url in redirect.variables["A3_HOST"].split(","):
            return redirect
    return None


def has_ended(redirect: Redirect | None) -> bool:
    return redirect is not None and redirect not in active


def restore_environment() -> None:
    """Gives each variable that names a closed cluster the value that it had before that cluster.

    That value may name an older cluster, which has closed in the meantime. Any other value is left
    alone, because the test has set it, or has already undone its own change.
    """
    for name in ("A3_HOST", "A3_DEV_DIR", CLUSTER_IDS, TEST_CLUSTER):
        for redirect in reversed(_history):
            if os.environ.get(name) != redirect.exported[name]:
                continue
            if redirect in active:
                break

            if (value := redirect.replaced[name]) is None:
                del os.environ[name]
            else:
                os.environ[name] = value


def environment() -> Mapping[str, str]:
    """Returns the variables for a new client."""
    host = os.environ.get("A3_HOST")
    # A test that resets the environment keeps its cluster.
    if active and (not host or host == active[-1].regular_host):
        return active[-1].variables

    variables: dict[str, str] = json.loads(os.environ.get(TEST_CLUSTER) or "{}")
    if not host or host != variables.get("A3_HOST"):
        return os.environ

    # The test may have exported the cluster's credentials itself, perhaps with another token.
    ca_file = variables.get("A3_CA_FILE")
    return os.environ if ca_file and ca_file == os.environ.get("A3_CA_FILE") else variables


def confine_writes() -> None:
    """From now on, this process and its new children write only to test clusters."""
    global outer_clusters
    if not outer_clusters:
        outer_clusters = os.environ[CLUSTER_IDS] = os.environ.get(CLUSTER_IDS) or NO_CLUSTER


def writable_clusters() -> set[str] | None:
    """Returns the IDs of the test clusters, or None unless tests are running."""
    if not (outer_clusters or active):
        return None

    ids = {redirect.variables[CLUSTER_IDS] for redirect in active}
    for text in (outer_clusters, os.environ.get(CLUSTER_IDS)):
        if text:
            ids.update(text.split(","))
    return ids - {NO_CLUSTER}


def refused_write(url: str) -> StoreError:
    return StoreError(
        f"refusing to write to {url} during tests, because it is not a test cluster. "
        "Run the tests with `a3 dev -- COMMAND` and leave A3_HOST as it sets it (a .env file may "
        "override it), or pass the addresses to connect()",
        421,
        "not-a-test-cluster",
    )


def next_change() -> Signal:
    global _change
    if _change.is_set:
        _change = Signal()
    return _change


def publish(redirects: tuple[Redirect, ...]) -> None:
    global active, has_been_active
    active = redirects
    has_been_active = True
    _change.set()


# Playwright starts its web server before any code that could start a test cluster.
if os.environ.get("PLAYWRIGHT_TEST"):
    confine_writes()
