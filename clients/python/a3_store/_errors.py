"""The package's exceptions and logger."""

import logging

log = logging.getLogger("a3_store")

_MAY_BE_APPLIED = ". The write may have been applied nevertheless"


class StoreError(Exception):
    """A failed request.

    `code` is the error code that the node returned. If there was no response, `status` is 0 and
    `code` is `unreachable`, `untrusted` or `closed`.
    """

    down_for = 0.0
    """How long too many replicas are known to have been down for this request, in seconds."""

    def __init__(self, message: str, status: int = 0, code: str = "unreachable") -> None:
        super().__init__(message)
        self.status = status
        self.code = code
        self.may_be_applied = False
        """Whether the write may have happened in spite of the error."""

    @property
    def is_transient(self) -> bool:
        return (
            self.status >= 500
            or self.status in (408, 429)
            or self.code in ("unreachable", "conflict", "wrong-cluster")
        )


class OutOfRange(StoreError):
    """The counter would have gone below `min` or above `max`. Nothing was written."""

    expires_at: float | None = None
    """The expiry time of the counter, like `time.time()`."""


class ConditionFailed(StoreError):
    """The write's condition was not met. Nothing was written."""

    version: str | None = None
    """The current version, if the key has a value."""


class LockLost(StoreError):
    """The lock expired or was deleted before the work was done."""


class WrongAddress(StoreError):
    """The scheme, the path or the certificate of an address is wrong.

    Another server may have answered in place of a node. Retrying at that address will not help.
    """


class IncompleteResponse(StoreError):
    """A response began to arrive, but did not end."""


class TooFewCopies(StoreError):
    """The request needs both of the key's two replicas, but one is unavailable."""


class NotJson(TypeError, ValueError):
    """Data that JSON cannot represent. It subclasses both exceptions that `json` may raise."""


def closed_error() -> StoreError:
    return StoreError("the client was closed", code="closed")


def set_outcome(error: StoreError, *, may_be_applied: bool) -> None:
    """Records the outcome of a whole call.

    Its error may come from a retry that was refused, and must not read as if nothing had been
    written.
    """
    error.may_be_applied = may_be_applied
    if may_be_applied and _MAY_BE_APPLIED not in str(error):
        error.args = (f"{error}{_MAY_BE_APPLIED}",)
