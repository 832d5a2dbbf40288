"""Response decoding."""

import base64
import json
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Protocol

from ._errors import ConditionFailed, OutOfRange, StoreError, TooFewCopies, WrongAddress

Json = dict[str, Any]


@dataclass(frozen=True)
class Entry:
    """A key and its value. `expires_at` is a Unix timestamp, like `time.time()`."""

    key: str
    value: bytes
    version: str
    content_type: str
    expires_at: float | None

    def text(self) -> str:
        return self.value.decode()

    def json(self) -> Any:
        return json.loads(self.value)


# An entry and its version. For a missing key, the version is the tombstone's, or else empty.
ReadResult = tuple[Entry | None, str]


class Stream(Protocol):
    async def read(self) -> bytes:
        """Returns the next chunk, which is empty if the stream ended, failed or timed out."""

    def close(self) -> None: ...


@dataclass(slots=True)
class Response:
    status: int
    headers: Mapping[str, str]
    body: bytes
    stream: Stream | None = None

    @property
    def version(self) -> str:
        return self.headers.get("A3-Version", "")

    @property
    def expires_at(self) -> float | None:
        text = self.headers.get("A3-Expires-At")
        return datetime.fromisoformat(text.replace("Z", "+00:00")).timestamp() if text else None

    @property
    def is_no_turn(self) -> bool:
        """Whether a create has waited in line without getting its turn."""
        return self.status == 409 and self.json().get("code") == "no-turn"

    def json(self) -> Json:
        """Parses the body. Returns `{}` if it is not a JSON object, like a proxy's error page."""
        try:
            return dict(json.loads(self.body))
        except (ValueError, TypeError):
            return {}

    def error(self) -> StoreError:
        error = error_of(self.status, self.json() or {"detail": self.body[:200]})
        if isinstance(error, OutOfRange):
            error.expires_at = self.expires_at
        elif isinstance(error, ConditionFailed):
            error.version = self.version or None
        return error

    def reject_other_server(self, target: str) -> None:
        """Raises if another server's response, such as a sign-in page, would pass for a result.

        A proxy's report of a failure is an error like any other.
        """
        reports_failure = self.status >= 400 and self.status not in (404, 405, 412, 501)
        if reports_failure or self._is_from_node(target):
            return

        if self.stream:
            self.stream.close()
        message = f"it is not the API of a3.store (status {self.status})"
        if self.status == 404 and "%2F" in target.partition("?")[0]:
            message += ". A proxy may also have rejected the %2F in this key"
        raise WrongAddress(message, self.status, "wrong-address")

    def _is_from_node(self, target: str) -> bool:
        # Every response of a node has a request ID. Other servers may send one too, so the rest
        # must fit.
        if "X-Request-Id" not in self.headers:
            return False

        content_type = self.headers.get("Content-Type", "").partition(";")[0]
        if self.status >= 400:
            return content_type == "application/problem+json"
        if target.startswith("/kv/"):
            return "A3-Version" in self.headers
        return content_type in ("application/json", "text/event-stream")

    def require_key_result(self) -> "Response":
        """Raises unless a node's response is a result for the key."""
        if self.status == 404:
            is_result = self.json().get("code") == "no-such-key"
        else:
            is_result = self.status < 300 or self.status in (304, 412) or self.is_no_turn
        if not is_result:
            raise self.error()
        return self

    def json_with(self, field: str) -> Json:
        if self.status != 200 or field not in (document := self.json()):
            raise self.error()
        return document

    def events(self) -> Stream:
        if not self.stream:
            raise self.error()
        return self.stream


def error_of(status: int, problem: Json) -> StoreError:
    code = problem.get("code", "unknown")
    message = f"{status} {code}: {problem.get('detail', '')}"
    if len(problem.get("parameters", [])) > 1:  # With several, `detail` only gives their count.
        message += f" {json.dumps(problem['parameters'])}"

    error_class = StoreError
    if status == 412:
        error_class = ConditionFailed
    elif code == "out-of-range":
        error_class = OutOfRange
    elif status < 400 or status in (404, 405, 421):
        error_class = WrongAddress
    elif problem.get("needs_third_copy"):
        error_class = TooFewCopies

    error = error_class(message, status, code)
    error.down_for = problem.get("down_for_ms", 0) / 1000
    error.may_be_applied = status >= 500 and problem.get("outcome") != "not_applied"
    return error


def key_of(item: Json, field: str = "key") -> str:
    if encoded := item.get(f"{field}_base64"):
        return base64.b64decode(encoded).decode(errors="surrogateescape")
    return str(item[field])


def entry_of(item: Json) -> Entry:
    """Decodes a listing item or a batch record."""
    value = (
        base64.b64decode(item["value_base64"]) if "value_base64" in item else item["value"].encode()
    )
    expires_at = item["expires_at_ms"] / 1000 if "expires_at_ms" in item else None
    return Entry(key_of(item), value, item["version"], item["content_type"], expires_at)


def sortable(version: str) -> str:
    return "-".join(part.zfill(16) for part in version.split("-"))


def split_events(received: bytes) -> tuple[list[dict[str, str]], bytes]:
    """Returns the fields of each complete Server-Sent Event, and the remaining bytes."""
    *blocks, rest = received.replace(b"\r\n", b"\n").split(b"\n\n")
    return [_parse_event(block) for block in blocks], rest


def _parse_event(block: bytes) -> dict[str, str]:
    fields = (line.partition(":") for line in block.decode(errors="replace").split("\n"))
    return {name: text.strip() for name, _, text in fields}
