"""Single-key reads, batch reads and listings, shared by calls and watches."""

import math
from collections.abc import Iterable

from . import _batches
from ._io import Signal
from ._requests import (
    LISTING_LEVELS,
    Callback,
    Consistency,
    Request,
    check_level,
    check_type,
    integer,
    key_path,
    target,
)
from ._responses import Entry, Json, ReadResult, entry_of, key_of
from ._transport import Transport

PAGE_SIZE_MAX = 1000
# After a slow attempt, little time is left and TCP starts over on a new connection. So the page
# size drops sharply, and then doubles with each page, like TCP's own window.
PAGE_SHRINK_FACTOR = 128


async def read(
    transport: Transport,
    key: str,
    level: Consistency | None,
    on_trace: Callback = None,
    stop: Signal | None = None,
) -> ReadResult:
    request = Request("GET", target(key_path(key), consistency=level))
    response = await transport.request_key(request, on_trace, stop)
    version = response.version
    if response.status == 404:
        return None, version

    content_type = response.headers.get("Content-Type", "")
    return Entry(key, response.body, version, content_type, response.expires_at), version


async def read_many(
    transport: Transport, keys: Iterable[str], level: Consistency | None, stop: Signal | None = None
) -> dict[str, ReadResult]:
    operations = {key: _batches.operation("get", key) for key in keys}
    results = await _batches.run(transport, operations, level, stop)

    found: dict[str, ReadResult] = {}
    for key in operations:
        result = results[key]
        if record := result.get("record"):
            found[key] = entry_of(record), record["version"]
        elif result["status"] == 404:
            found[key] = None, result.get("version", "")
        else:  # The response hit its size limit. Values this large gain nothing from batching.
            found[key] = await read(transport, key, level, stop=stop)
    return found


class Listing:
    """Pages through the keys under a prefix.

    Each call returns the next page, which may be empty, or None after the last one.
    """

    def __init__(
        self,
        transport: Transport,
        prefix: str,
        limit: int | None = None,
        level: Consistency | None = None,
        stop: Signal | None = None,
        after: str | None = None,
    ) -> None:
        check_type("the prefix", prefix, str)
        if after is not None:
            check_type("after", after, str)
        check_level(level, LISTING_LEVELS)

        self.transport = transport
        self.prefix = prefix
        self.level: Consistency = level or "quorum"
        """The client's default level does not apply, so only an explicit `one` can miss keys."""
        self.stop = stop
        self.position = {"after": after or None}
        """The query parameter that says where the next page starts."""
        self.page_size = PAGE_SIZE_MAX
        self.remaining = math.inf if limit is None else integer("limit", limit)
        if self.remaining < 0:
            raise ValueError(f"limit must not be negative, got {limit}")

    async def keys(self) -> list[str] | None:
        return [key_of(item) for item in await self._page(None)] if self.remaining else None

    async def entries(self) -> list[Entry] | None:
        if not self.remaining:
            return None

        entries = []
        for item in await self._page("true"):
            if "value" in item or "value_base64" in item:
                entries.append(entry_of(item))
            elif entry := (await read(self.transport, key_of(item), self.level, stop=self.stop))[0]:
                # The listing omits the value of a corrupt copy, so it was read separately.
                entries.append(entry)
        return entries

    async def _page(self, values: str | None) -> list[Json]:
        self.page_size = int(min(self.page_size, self.remaining))
        # Nodes up to release 0.12.0 reject the parameter, so the default is left out.
        level = None if self.level == "quorum" else self.level
        path = target(
            "/kv", prefix=self.prefix or None, values=values, consistency=level, **self.position
        )
        request = Request("GET", target(path, limit=self.page_size))

        def shrink() -> None:
            self.page_size = math.ceil(self.page_size / PAGE_SHRINK_FACTOR)
            request.target = target(path, limit=self.page_size)

        page = await self.transport.request(
            request, lambda response: response.json_with("items"), stop=self.stop, on_slow=shrink
        )

        self.position = {"cursor": page["next"]}
        self.remaining = self.remaining - len(page["items"]) if page["next"] else 0
        self.page_size = min(2 * self.page_size, PAGE_SIZE_MAX)
        return list(page["items"])
