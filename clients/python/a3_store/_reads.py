"""Single-key reads, batch reads and listings, shared by calls and watches."""

import math
from collections.abc import Iterable
from dataclasses import dataclass

from . import _batches
from ._errors import IncompleteResponse, StoreError
from ._io import Signal, T
from ._requests import (
    LISTING_LEVELS,
    Callback,
    Consistency,
    Request,
    check_level,
    check_type,
    integer,
    key_bytes,
    key_path,
    target,
)
from ._responses import Entry, Json, ReadResult, entry_of, key_of
from ._transport import Transport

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
    timeout: float | None = None,
) -> ReadResult:
    request = Request("GET", target(key_path(key), consistency=level))
    response = await transport.request_key(request, on_trace, stop, timeout=timeout)
    version = response.version
    if response.status == 404:
        return None, version

    content_type = response.headers.get("Content-Type", "")
    return Entry(key, response.body, version, content_type, response.expires_at), version


async def read_many(
    transport: Transport, keys: Iterable[str], level: Consistency | None, stop: Signal | None = None
) -> dict[str, ReadResult]:
    """Reads the keys in batches, and the values that a node omits in requests of their own."""
    operations = {key: _batches.operation("get", key) for key in keys}
    try:
        results = await _batches.run(transport, operations, level, stop)
    except StoreError as error:
        _explain_old_node(error)
        raise

    found = {key: state for key, result in results.items() if (state := _state_of(result))}
    omitted = [key for key in operations if key not in found]
    for start in range(0, len(omitted), READS_MAX):
        found |= await _read_concurrently(
            transport, omitted[start : start + READS_MAX], level, stop
        )
    return {key: found[key] for key in operations}


async def _read_concurrently(
    transport: Transport, keys: list[str], level: Consistency | None, stop: Signal | None
) -> dict[str, ReadResult]:
    """The reads share the link, so one that fails among the others is repeated on its own."""
    timeout = min(transport.settings.attempt_timeout, transport.settings.timeout)
    done = Signal()
    try:
        jobs = {
            key: transport.io.spawn(read(transport, key, level, stop=stop, timeout=timeout), done)
            for key in keys
        }
        for job in jobs.values():
            await transport.io.wait(job)
    finally:
        done.set()

    found = {}
    for key, job in jobs.items():
        if isinstance(job.error, StoreError) and job.error.is_transient:
            found[key] = await read(transport, key, level, stop=stop)
        else:
            found[key] = job.result()
    return found


def _state_of(result: Json) -> ReadResult | None:
    """Decodes the result of a batch's read. Returns None if the node has omitted the value."""
    if record := result.get("record"):
        return entry_of(record), record["version"]
    return (None, result.get("version", "")) if result["status"] == 404 else None


def _explain_old_node(error: StoreError) -> None:
    if error.code == "bad-parameters" and "unknown" in str(error):
        error.args = (f"{error}. This package needs a3.store 0.14.0: upgrade the nodes first",)


@dataclass(frozen=True)
class ListOptions:
    after: str | None = None
    before: str | None = None
    reverse: bool = False
    delimiter: str | None = None
    limit: int | None = None
    consistency: Consistency | None = None

    def __post_init__(self) -> None:
        texts = {"after": self.after, "before": self.before, "delimiter": self.delimiter}
        for name, text in texts.items():
            if text is not None:
                check_type(name, text, str)
            # Every key is after the empty one, but the others would be ambiguous.
            if text == "" and name != "after":
                raise ValueError(f"{name} must not be empty")

        check_type("reverse", self.reverse, bool)
        check_level(self.consistency, LISTING_LEVELS)
        if self.limit is not None and integer("limit", self.limit) < 0:
            raise ValueError(f"limit must not be negative, got {self.limit}")


class Listing:
    """Pages through the keys under a prefix.

    Each call returns the next page, which may be empty, or None after the last one.
    """

    def __init__(
        self,
        transport: Transport,
        prefix: str,
        options: ListOptions | None = None,
        stop: Signal | None = None,
    ) -> None:
        check_type("the prefix", prefix, str)

        self.transport = transport
        self.prefix = prefix
        self.options = options = options or ListOptions()
        self.level: Consistency = options.consistency or "quorum"
        """The client's default level does not apply, so only an explicit `one` can miss keys."""
        self.stop = stop
        self.cursor: str | None = None
        self.page_size = PAGE_SIZE_MAX
        self.remaining = math.inf if options.limit is None else integer("limit", options.limit)
        self.skipped_folders = 0
        """Pages grow by this much, or a small limit would take a request for each folder."""

    async def keys(self) -> list[str] | None:
        """Returns the keys and the folders."""
        if not self.remaining:
            return None

        page = await self._page(None)
        names = [key_of(item) for item in page["items"]]
        if folders := page.get("common_prefixes"):
            names += [key_of(folder, "prefix") for folder in folders]
            names.sort(key=key_bytes, reverse=self.options.reverse)
        return self._take(names)

    async def entries(self) -> list[Entry] | None:
        if not self.remaining:
            return None

        page = await self._page("true")
        self.skipped_folders += len(page.get("common_prefixes", []))

        entries = []
        for item in page["items"]:
            if "value" in item or "value_base64" in item:
                entries.append(entry_of(item))
            elif entry := await self._read_damaged(key_of(item)):
                entries.append(entry)
        return self._take(entries)

    async def _read_damaged(self, key: str) -> Entry | None:
        """Reads a key that the listing has reported without its value."""
        entry, version = await read(self.transport, key, self.level, stop=self.stop)
        if not version:  # A deleted key would have the version of its tombstone.
            message = f"the record of {key!r} is lost. Write or delete the key"
            raise StoreError(message, 500, "store-damaged")
        return entry

    def _take(self, results: list[T]) -> list[T]:
        """Returns those of a page's results that are within the limit."""
        count = int(min(len(results), self.remaining))
        self.remaining = self.remaining - count if self.cursor else 0
        return results[:count]

    async def _page(self, values: str | None) -> Json:
        self.page_size = int(min(self.page_size, self.remaining + self.skipped_folders))
        path = self._path(values)
        request = Request("GET", target(path, limit=self.page_size))

        def shrink(error: StoreError) -> None:
            # A node that is slow to find keys shortens the page itself, so silence says nothing
            # about the page's size.
            if isinstance(error, IncompleteResponse):
                self.page_size = math.ceil(self.page_size / PAGE_SHRINK_FACTOR)
                request.target = target(path, limit=self.page_size)

        try:
            page = await self.transport.request(
                request, lambda reply: reply.json_with("items"), stop=self.stop, on_slow=shrink
            )
        except StoreError as error:
            _explain_old_node(error)
            raise

        self.cursor = page["next"]
        self.page_size = min(2 * self.page_size, PAGE_SIZE_MAX)
        return page

    def _path(self, values: str | None) -> str:
        options = self.options
        # Going forward, the cursor replaces `after`.
        after = options.after if options.reverse or not self.cursor else None
        return target(
            "/kv",
            prefix=self.prefix or None,
            values=values,
            consistency=self.level,
            after=after or None,
            before=options.before,
            reverse="true" if options.reverse else None,
            delimiter=options.delimiter,
            cursor=self.cursor,
        )
