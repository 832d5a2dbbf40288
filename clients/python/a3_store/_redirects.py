"""Redirects clients without explicit addresses to the test cluster, to protect real data."""

import os
from collections.abc import Mapping

from ._io import Signal

VARIABLES = ("A3_HOST", "A3_DEV_DIR", "A3_TOKEN", "A3_CA_FILE")

active: tuple["Redirect", ...] = ()
"""One for each running test cluster. The newest one applies."""
has_been_active = False
_change = Signal()


class Redirect:
    def __init__(self, variables: Mapping[str, str]) -> None:
        self.variables = variables
        self.replaced_host = os.environ.get("A3_HOST")
        publish((*active, self))

    def end(self) -> None:
        publish(tuple(other for other in active if other is not self))


def environment() -> Mapping[str, str]:
    """Returns the variables for a new client. If the test itself has set A3_HOST, that wins."""
    if active and active[-1].replaced_host == os.environ.get("A3_HOST"):
        return active[-1].variables
    return os.environ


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
