"""Reads of one key, of many keys and of a prefix, which calls and watches share."""

import math
from collections.abc import Iterable

from . import _batches
from ._io import Signal
from ._requests import (
    LISTED,
    Callback,
    Consistency,
    Request,
    expect,
    integer,
    key_path,
    level_of,
    target,
)
from ._responses import Entry, Found, Json, entry_of, key_of
from ._transport import Transport


async def read(
    transport: Transport,
    key: str,
    level: Consistency | None,
    on_trace: Callback = None,
    stop: Signal | None = None,
) -> Found:
    response = await transport.of_key(
        Request("GET", target(key_path(key), consistency=level)), on_trace, stop
    )
    version = response.version
    if response.status == 404:
        return None, version
    return Entry(
        key, response.body, version, response.headers.get("Content-Type", ""), response.expires_at
    ), version


async def read_many(
    transport: Transport, keys: Iterable[str], level: Consistency | None, stop: Signal | None = None
) -> dict[str, Found]:
    operations = {key: _batches.operation("get", key) for key in keys}
    results = await _batches.run(transport, operations, level, stop)
    found: dict[str, Found] = {}
    for key in operations:
        result = results[key]
        if record := result.get("record"):
            found[key] = entry_of(record), record["version"]
        elif result["status"] == 404:
            found[key] = None, result.get("version", "")
        else:  # The response was full, so the values are too large to gain from a batch.
            found[key] = await read(transport, key, level, stop=stop)
    return found


class Listing:
    """The pages of a prefix.

    Each call returns the next page, which may be empty, or None after the last one.
    """

    def __init__(
        self,
        transport: Transport,
        prefix: str,
        limit: int | None = None,
        level: Consistency | None = None,
        stop: Signal | None = None,
    ) -> None:
        expect("the prefix", prefix, str)
        level_of(level, LISTED)
        self.transport, self.prefix, self.stop, self.cursor = transport, prefix, stop, None
        self.left = math.inf if limit is None else integer("limit", limit)
        if self.left < 0:
            raise ValueError(f"limit must not be negative, got {limit}")

    async def keys(self) -> list[str] | None:
        return [key_of(item) for item in await self._page(None)] if self.left else None

    async def entries(self) -> list[Entry] | None:
        if not self.left:
            return None
        entries = []
        for item in await self._page("true"):
            if "value" in item or "value_base64" in item:
                entries.append(entry_of(item))
            elif entry := (await read(self.transport, key_of(item), "quorum", stop=self.stop))[0]:
                # The listing has met a damaged copy.
                entries.append(entry)
        return entries

    async def _page(self, values: str | None) -> list[Json]:
        request = Request(
            "GET",
            target(
                "/kv",
                prefix=self.prefix or None,
                values=values,
                limit=min(self.left, 1000),
                cursor=self.cursor,
            ),
        )
        page = await self.transport.request(
            request, lambda response: response.json_with("items"), stop=self.stop
        )
        self.cursor = page["next"]
        self.left = self.left - len(page["items"]) if self.cursor else 0
        return list(page["items"])
