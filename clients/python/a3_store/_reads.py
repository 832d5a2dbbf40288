"""Single-key reads, batch reads and listings, shared by calls and watches."""

import math
from collections.abc import Callable, Iterable

from . import _batches
from ._clock import monotonic
from ._errors import IncompleteResponse, StoreError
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
from ._value_sizes import folder_of

# How many large values a call reads at once.
READS_MAX = 8
PAGE_SIZE_MAX = 1000
# After a slow download, little time is left and TCP starts over on a new connection. So the page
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
    """Reads small values in batches, and large ones in concurrent requests of their own."""
    operations = {key: _batches.operation("get", key) for key in keys}
    folder = folder_of(list(operations))
    sizes = transport.value_sizes
    found: dict[str, ReadResult] = {}

    async def read_separately(keys: list[str], should_continue: Callable[[], bool]) -> None:
        start = 0
        concurrency = 1
        while start < len(keys) and should_continue():
            started_at = monotonic()
            group = keys[start : start + concurrency]
            for key, result in (await _read_concurrently(transport, group, level, stop)).items():
                found[key] = result
                sizes.add_sample(folder, _size_of(result))
            start += concurrency

            # The requests share the link, and each must finish within one attempt.
            is_fast = monotonic() - started_at < transport.settings.attempt_timeout / 4
            concurrency = min(2 * concurrency, READS_MAX) if is_fast else max(concurrency // 2, 1)

    await read_separately(list(operations), lambda: sizes.are_large(folder))

    remaining = {key: operation for key, operation in operations.items() if key not in found}
    results = await _batches.run(transport, remaining, level, stop)
    batched = {key: state for key, result in results.items() if (state := _state_of(result))}
    if batched:
        sizes.set_average(folder, sum(map(_size_of, batched.values())) / len(batched))
    found |= batched

    # These did not fit into a response.
    await read_separately([key for key in remaining if key not in found], lambda: True)
    return {key: found[key] for key in operations}


async def _read_concurrently(
    transport: Transport, keys: list[str], level: Consistency | None, stop: Signal | None
) -> dict[str, ReadResult]:
    first, *others = keys
    done = Signal()
    try:
        jobs = {
            key: transport.io.spawn(read(transport, key, level, stop=stop), done) for key in others
        }
        found = {first: await read(transport, first, level, stop=stop)}
        for key, job in jobs.items():
            await transport.io.wait(job)
            found[key] = job.result()
        return found
    finally:
        done.set()


def _state_of(result: Json) -> ReadResult | None:
    """Decodes the result of a batch's read. Returns None if the response had no room for it."""
    if record := result.get("record"):
        return entry_of(record), record["version"]
    return (None, result.get("version", "")) if result["status"] == 404 else None


def _size_of(result: ReadResult) -> int:
    entry, _ = result
    return len(entry.value) if entry else 0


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
        query = {"prefix": self.prefix or None, "values": values, "consistency": self.level}
        path = target("/kv", **query, **self.position)
        request = Request("GET", target(path, limit=self.page_size))

        def shrink(error: StoreError) -> None:
            # A node that is slow to find keys shortens the page itself, so silence says nothing
            # about the page's size.
            if isinstance(error, IncompleteResponse):
                self.page_size = math.ceil(self.page_size / PAGE_SHRINK_FACTOR)
                request.target = target(path, limit=self.page_size)

        page = await self.transport.request(
            request, lambda response: response.json_with("items"), stop=self.stop, on_slow=shrink
        )

        self.position = {"cursor": page["next"]}
        self.remaining = self.remaining - len(page["items"]) if page["next"] else 0
        self.page_size = min(2 * self.page_size, PAGE_SIZE_MAX)
        return list(page["items"])
