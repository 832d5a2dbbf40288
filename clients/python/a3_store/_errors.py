"""The errors and the log of the package."""

import logging

log = logging.getLogger("a3_store")


class StoreError(Exception):
    """A failed request.

    `code` is the code of the node's problem, or `unreachable`, `untrusted` or `closed` with the
    status 0.
    """

    def __init__(self, message: str, status: int = 0, code: str = "unreachable") -> None:
        super().__init__(message)
        self.status, self.code = status, code
        self.may_be_applied = False
        """Whether the write may have happened in spite of the error."""

    @property
    def is_transient(self) -> bool:
        return (
            self.status >= 500
            or self.status in (408, 429)
            or self.code in ("unreachable", "conflict")
        )


class OutOfRange(StoreError):
    """An addition that would pass `min` or `max`. Nothing was written."""

    expires_at: float | None = None
    """The expiry time of the counter, like `time.time()`."""


class ConditionFailed(StoreError):
    """The condition of a write is false. Nothing was written."""

    version: str | None = None
    """The current version, if the key has a value."""


class LockLost(StoreError):
    """The lock expired or was deleted before the work was done."""


class WrongAddress(StoreError):
    """The scheme, the path or the certificate of an address is wrong.

    Only another address can help.
    """


class TooFewCopies(StoreError):
    """The request needs both of two copies, and one fails."""

    down_for = 0.0
    """For how many seconds that replica is known to have been down."""


class BadValue(StoreError, ValueError):
    """An argument that a node would reject, with the status and code that it would send."""


class NotJson(TypeError, ValueError):
    """Data that JSON cannot represent. The module `json` raises either of the two bases."""


def closed() -> StoreError:
    return StoreError("the client was closed", code="closed")
