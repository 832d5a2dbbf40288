"""Argument validation and request encoding."""

import functools
import json
import math
import operator
import os
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import timedelta
from typing import Literal, SupportsFloat, TypedDict, get_args
from urllib.parse import quote

from ._clock import monotonic
from ._errors import NotJson, log
from ._responses import Json

Consistency = Literal["one", "quorum", "all", "linearizable"]
Duration = float | timedelta
Ttl = Duration | Literal["keep", "none"] | None
Callback = Callable[[Json], object] | None

LEVELS: tuple[Consistency, ...] = get_args(Consistency)
# The consistency levels accepted by conditional writes, listings and watches.
CONDITIONAL_LEVELS: tuple[Consistency, ...] = ("quorum", "linearizable")
LISTING_LEVELS: tuple[Consistency, ...] = ("quorum", "one")
WATCH_LEVELS: tuple[Consistency, ...] = ("quorum",)
KEY_BYTES_MAX = 1024
TTL_MAX = 9999 * 86400
# The shortest `wait` that a node accepts, in seconds.
WAIT_MIN = 0.05


class UpdateOptions(TypedDict, total=False):
    consistency: Consistency | None
    on_receipt: Callback
    on_trace: Callback


class SwapOptions(UpdateOptions, total=False):
    idempotency_key: str | None


class WriteOptions(SwapOptions, total=False):
    if_match: str | None
    if_absent: bool
    if_exists: bool


@dataclass(slots=True)
class Request:
    """A request, along with the state that carries over between its attempts."""

    method: str
    target: str
    body: bytes | None = None
    headers: dict[str, str] = field(default_factory=dict)
    is_write: bool = False
    is_stream: bool = False
    is_renewal: bool = False
    """Whether this renews a lock, in which case it is retried until the lock expires."""
    stops_if_uncertain: bool = False
    """Whether this write ends with the first attempt that may have been applied."""
    may_be_applied: bool = False
    first_attempt_at: float | None = None
    """When the first attempt was sent that may have written any of the keys."""
    answered_by: int | None = None
    keys: Sequence[str] = ()
    """The keys that it writes."""
    blind_method: str | None = None
    """The method, if its effect does not depend on earlier writes."""
    abandoned_until: float | None = None
    """The deadline of the last attempt that may still be in transit."""
    wait_until: float = 0
    """Until when this create may wait in its key's line."""
    ticket: str | None = None
    """The place in that line, once a node has reported it."""

    def wait(self) -> float:
        """Returns how long an attempt that starts now waits in line."""
        remaining = self.wait_until - monotonic()
        # After an unknown outcome, the value that it would wait for may be its own.
        if remaining <= 0 or self.may_be_applied:
            return 0
        return max(remaining, WAIT_MIN)


def text_of(value: object) -> str:
    """Like `str`, but returns the content of a member of a string `Enum`, rather than its name."""
    return str.__str__(value) if isinstance(value, str) else str(value)


def target(path: str, **query: object) -> str:
    for name, value in query.items():
        if value is not None:
            text = quote(text_of(value), safe="", errors="surrogateescape")
            path += f"{'&' if '?' in path else '?'}{name}={text}"
    return path


def key_path(key: str) -> str:
    """Leaves slashes as they are, because some proxies reject `%2F`.

    They are encoded only where a proxy or URL library might merge or resolve them.
    """
    raw = key_bytes(key)
    segments = raw.split(b"/")
    may_be_normalized = b"" in segments[:-1] or b"." in segments or b".." in segments
    return "/kv/" + quote(raw, safe="" if may_be_normalized else "/")


def with_wait(request: Request, wait: float) -> Request:
    if not wait:
        return request
    path = target(request.target, wait=ttl_text(wait), ticket=request.ticket)
    return replace(request, target=path)


def write(
    method: str,
    key: str,
    options: WriteOptions,
    body: bytes | None = None,
    content_type: str | None = None,
    *,
    default_level: Consistency | None = None,
    ttl: Ttl = None,
    **query: object,
) -> Request:
    """Builds a single-key write. `default_level` applies to plain writes that specify no level."""
    check_options(options, WriteOptions.__optional_keys__)
    headers = condition_headers(options)
    level = options.get("consistency")
    if (idempotency_key := options.get("idempotency_key")) is not None:
        headers["Idempotency-Key"] = header("idempotency_key", idempotency_key)

    depends_on_earlier_writes = bool(headers) or method == "PATCH" or ttl == "keep"
    if depends_on_earlier_writes or (level or default_level) == "linearizable":
        check_level(level, CONDITIONAL_LEVELS)
        headers.setdefault("Idempotency-Key", new_id())
    else:
        query["consistency"] = check_level(level) or default_level

    if content_type:
        headers["Content-Type"] = header("content_type", content_type)
    return Request(
        method,
        target(key_path(key), ttl=ttl_text(ttl), **query),
        body,
        headers,
        is_write=True,
        keys=(key,),
        blind_method=None if depends_on_earlier_writes else method,
    )


def condition_headers(options: WriteOptions) -> dict[str, str]:
    version = options.get("if_match")
    if_absent = options.get("if_absent", False)
    if_exists = options.get("if_exists", False)
    check_type("if_absent", if_absent, bool)
    check_type("if_exists", if_exists, bool)
    if if_absent and (if_exists or version is not None):
        raise TypeError("if_absent cannot be combined with if_exists or if_match")

    if version is not None:
        return {"If-Match": f'"{header("the version", version)}"'}
    if if_absent:
        return {"If-None-Match": "*"}
    if if_exists:
        return {"If-Match": "*"}
    return {}


def new_id() -> str:
    return os.urandom(16).hex()


def check_type(name: str, value: object, kind: type) -> None:
    if not isinstance(value, kind):
        raise TypeError(f"{name} must be a {kind.__name__}, not {type(value).__name__}")


def check_options(options: Mapping[str, object], known: frozenset[str]) -> None:
    for name, value in options.items():
        if name not in known:
            raise TypeError(f"unexpected keyword argument {name!r}")
        if name.startswith("on_"):
            check_callback(name, value)


def check_callback(name: str, function: object) -> None:
    if function is not None and not callable(function):
        raise TypeError(f"{name} must be a function, not {type(function).__name__}")


def check_level(
    level: Consistency | None, allowed: tuple[Consistency, ...] = LEVELS
) -> Consistency | None:
    if level is not None and level not in allowed:
        raise ValueError(f"consistency must be {' or '.join(allowed)} for this call, not {level!r}")
    return level


def header(name: str, text: str) -> str:
    check_type(name, text, str)
    if not (text.isascii() and text.isprintable()):
        raise ValueError(f"{name} must be visible ASCII")
    return text_of(text)


def key_bytes(key: str) -> bytes:
    check_type("the key", key, str)
    raw = key.encode(errors="surrogateescape")
    if not 0 < len(raw) <= KEY_BYTES_MAX:
        raise ValueError(f"a key must be 1 to {KEY_BYTES_MAX} bytes long, not {len(raw)}")
    return raw


def value_bytes(value: bytes | str) -> bytes:
    if isinstance(value, str):
        return value.encode()

    kind = type(value).__name__
    try:
        buffer = memoryview(value)
    except TypeError:
        raise TypeError(
            f"a value must be bytes or a str, not {kind}. For JSON, use put(key, json=...)"
        ) from None

    if _contains_objects(buffer):
        raise TypeError(
            f"this {kind} contains Python objects, so its bytes are only memory addresses. "
            "Serialize it first, for example with put(key, json=array.tolist())"
        )
    if buffer.ndim == 0 and isinstance(value, SupportsFloat):
        _warn_once_of_binary_number(kind)
    return bytes(buffer)


def _contains_objects(buffer: memoryview) -> bool:
    # In a buffer's format (PEP 3118), `O` is an object, except in a field's name such as `:Open:`.
    return "O" in buffer.format and "O" in re.sub(":[^:]*:", "", buffer.format)


@functools.cache
def _warn_once_of_binary_number(kind: str) -> None:
    # This is not an error, because a program may read the bytes back with `numpy.frombuffer`.
    log.warning(
        "a number of type %s is stored as machine bytes, not as text. Pass str(number) for text, "
        "or number.tobytes() to keep the bytes without this warning",
        kind,
    )


def json_bytes(data: object) -> bytes:
    try:
        return json.dumps(data, allow_nan=False, separators=(",", ":")).encode()
    except ValueError as cause:
        raise NotJson(str(cause)) from None


def integer(name: str, number: int) -> int:
    if isinstance(number, bool) or not hasattr(number, "__index__"):
        raise TypeError(f"{name} must be an int, not {type(number).__name__}")
    return operator.index(number)


def seconds(name: str, duration: Duration) -> float:
    if isinstance(duration, timedelta):
        return duration.total_seconds()
    if (
        isinstance(duration, bool)
        or not isinstance(duration, (int, float, SupportsFloat))
        or math.isnan(duration)
    ):
        raise TypeError(f"{name} must be seconds or a timedelta, not {duration!r}")
    return float(duration)


def ttl_text(ttl: Ttl) -> str | None:
    if ttl is None or isinstance(ttl, str):
        return ttl
    if not 0 < (duration := seconds("ttl", ttl)) <= TTL_MAX:
        raise ValueError(f"ttl must be positive and at most 9,999 days, not {ttl!r}")
    return f"{math.ceil(duration * 1000)}ms"
