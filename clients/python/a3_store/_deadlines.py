"""Keeps an abandoned attempt from undoing a later write.

The network may deliver an attempt long after the client has retried elsewhere. So each attempt
carries a deadline after which nodes reject it, and the application's next write to the same key
waits until that deadline has passed (see `_held_writes`).
"""

import time

from ._clock import monotonic
from ._responses import Response

# Seconds allowed for differences between clocks, and for a write to reach its replicas.
DEADLINE_MARGIN = 0.25
FIRST_ATTEMPT_HEADER = "A3-First-Attempt"


class ClusterClock:
    """An estimate of the cluster's time.

    It lags by the response time, so deadlines are never too late.
    """

    def __init__(self) -> None:
        self._offset = max(time.time(), 0) - monotonic()
        self._is_learned = False

    def learn(self, response: Response) -> None:
        if (text := response.headers.get("A3-Time", "")).isdecimal():
            self._offset = int(text) / 1000 - monotonic()
            self._is_learned = True

    def deadline_headers(self, seconds: float, is_corrected: bool) -> dict[str, str]:
        """Returns the headers that tell a node when an attempt is valid.

        `A3-Not-Before` lets the node detect an estimate that runs ahead. That check is skipped if a
        node has just corrected the estimate.
        """
        now = monotonic() + self._offset
        not_before = 0 if is_corrected else max(now - DEADLINE_MARGIN, 0)
        return {
            "A3-Not-Before": f"{1000 * not_before:.0f}",
            "A3-Deadline": f"{1000 * (now + seconds):.0f}",
        }

    def retry_headers(self, first_attempt_at: float | None) -> dict[str, str]:
        """Returns the header that lets a node recognize the attempts since that time, if any."""
        if first_attempt_at is None:
            return {}
        return {FIRST_ATTEMPT_HEADER: str(self.earliest_ms(first_attempt_at))}

    def earliest_ms(self, sent_at: float) -> int:
        """Returns the cluster's earliest time for an attempt that was sent at this local time."""
        # Nodes accept attempts from a clock that is ahead by up to the margin.
        margin = 0 if self._is_learned else DEADLINE_MARGIN
        return int(1000 * max(sent_at + self._offset - margin, 0))
