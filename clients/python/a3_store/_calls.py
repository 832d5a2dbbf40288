"""The calls with one result. `AsyncStore` inherits them, and `Store` runs them to their end."""

from __future__ import annotations

import base64
import inspect
from collections.abc import Callable, Iterable, Mapping
from typing import TYPE_CHECKING, Any

from . import _batches, _locks
from . import _requests as requests
from ._clock import monotonic
from ._errors import ConditionFailed, StoreError
from ._reads import Listing, read, read_many
from ._requests import (
    Callback,
    Consistency,
    Duration,
    Request,
    SwapOptions,
    Ttl,
    UpdateOptions,
    WriteOptions,
)
from ._responses import Entry, Json, Response
from ._retries import backoff
from ._transport import Transport
from ._watches import Change, Mirror, Watch

if TYPE_CHECKING:
    from typing_extensions import Unpack


class Calls:
    def __init__(self, transport: Transport) -> None:
        self._transport, self._usual = transport, transport.settings.consistency

    async def close(self) -> None:
        """Ends watches, mirrors, waits and elections, releases locks, and closes the connections.

        Later calls work again.
        """
        claims = _locks.claims_of(self._transport)
        self._transport.closing.set()
        try:
            await _locks.release_soon(claims)
        finally:
            for claim in claims:
                claim.is_overdue = True  # A later release closes the connections that it opens.
            await self._transport.io.close()

    async def get(
        self, key: str, *, consistency: Consistency | None = None, on_trace: Callback = None
    ) -> Entry | None:
        """Returns None if the key has no value."""
        return (await read(self._transport, key, self._level(consistency), on_trace))[0]

    async def exists(
        self, key: str, *, consistency: Consistency | None = None, on_trace: Callback = None
    ) -> bool:
        """Returns whether the key has a value, without receiving the value."""
        # Unlike a HEAD, this GET has the node's advice if it fails.
        path = requests.target(requests.key_path(key), consistency=self._level(consistency))
        return (
            await self._transport.of_key(
                Request("GET", path, None, {"If-None-Match": "*"}), on_trace
            )
        ).status != 404

    async def put(
        self,
        key: str,
        value: bytes | str | None = None,
        *,
        json: Any = ...,
        ttl: Ttl = None,
        content_type: str | None = None,
        **options: Unpack[WriteOptions],
    ) -> str:
        """Stores either the value or `json`, and returns the new version."""
        if (value is None) == (json is ...):
            raise TypeError("put needs either a value or json=")
        if value is None:
            value, content_type = requests.json_bytes(json), content_type or "application/json"
        request = requests.write(
            "PUT",
            key,
            options,
            requests.value_bytes(value),
            content_type,
            usual=self._usual,
            ttl=ttl,
        )
        return (await self._write(request, options)).version

    async def delete(self, key: str, **options: Unpack[WriteOptions]) -> None:
        """Deletes the value, if there is one."""
        await self._write(requests.write("DELETE", key, options, usual=self._usual), options)

    async def touch(self, key: str, ttl: Ttl, **options: Unpack[WriteOptions]) -> str | None:
        """Changes the expiry time, or removes it with "none".

        Returns the new version, or None if the key has no value.
        """
        if ttl is None or ttl == "keep":
            raise TypeError('touch needs a duration, or "none" to remove the expiry time')
        response = await self._write(requests.write("PATCH", key, options, ttl=ttl), options)
        return None if response.status == 404 else response.version

    async def add(
        self,
        key: str,
        amount: int = 1,
        *,
        min: int | None = None,
        max: int | None = None,
        ttl: Duration | None = None,
        **options: Unpack[WriteOptions],
    ) -> int:
        """Adds to a counter once, and returns the sum.

        Raises `OutOfRange`. The `ttl` counts only if this creates the key.
        """
        low, high = (
            None if limit is None else requests.integer("min or max", limit) for limit in (min, max)
        )
        request = requests.write(
            "PATCH",
            key,
            options,
            ttl=ttl,
            add=requests.integer("amount", amount),
            min=low,
            max=high,
        )
        return int((await self._compute(request, options))["value"])

    async def merge(
        self,
        key: str,
        patch: Mapping[str, Any],
        *,
        ttl: Duration | None = None,
        **options: Unpack[WriteOptions],
    ) -> Any:
        """Applies a JSON merge patch once, and returns the new JSON.

        After a retry, the JSON may include later changes.

        It creates a key that has no value, unless `if_exists` is set. The `ttl` counts only then.
        """
        requests.expect("the patch", patch, Mapping)
        request = requests.write(
            "PATCH",
            key,
            options,
            requests.json_bytes(dict(patch)),
            "application/merge-patch+json",
            ttl=ttl,
        )
        receipt = await self._compute(request, options)
        if "value" in receipt:
            return receipt["value"]
        try:  # The receipt of a repeat or of a large value has no JSON.
            entry = await self.get(key, consistency="linearizable")
        except StoreError as error:
            error.may_be_applied = True
            raise
        return entry.json() if entry else None

    async def swap(
        self,
        key: str,
        version: str | None,
        value: bytes | str | None,
        *,
        ttl: Ttl = None,
        content_type: str | None = None,
        **options: Unpack[SwapOptions],
    ) -> str | None:
        """Writes only if the key has this version, or with the version None, if it has no value.

        The value None deletes.

        Returns the new version, or None if the condition is false.
        """
        requests.check_options(options, SwapOptions.__optional_keys__)
        guarded: WriteOptions = {
            **options,
            "if_match": version,
            "if_absent": version is None,
            "if_exists": False,
        }
        try:
            if value is None:
                return (await self._write(requests.write("DELETE", key, guarded), guarded)).version
            return await self.put(key, value, ttl=ttl, content_type=content_type, **guarded)
        except ConditionFailed:
            return None

    async def update(
        self,
        key: str,
        change: Callable[[bytes | None], bytes | str],
        *,
        ttl: Ttl = "keep",
        if_exists: bool = False,
        **options: Unpack[UpdateOptions],
    ) -> bytes:
        """Stores `change(value)` and returns it.

        Calls `change` again if another client has written meanwhile.
        """
        requests.check_options(options, UpdateOptions.__optional_keys__)
        requests.check_callback("change", change)
        requests.level_of(options.get("consistency"), requests.CONDITIONAL)
        requests.ttl_text(ttl)
        deadline, attempt = monotonic() + self._transport.settings.timeout, 0
        while True:
            entry = await self.get(key, consistency="linearizable")
            if if_exists and not entry:
                raise _no_value()
            old, version, content_type = (
                (entry.value, entry.version, entry.content_type) if entry else (None, None, None)
            )
            value = requests.value_bytes(change(old))
            if await self.swap(key, version, value, ttl=ttl, content_type=content_type, **options):
                return value
            if monotonic() >= deadline:
                raise StoreError(f"other clients always wrote {key!r} first", 409, "conflict")
            await self._transport.io.wait(timeout=backoff(attempt))
            attempt += 1

    async def get_many(
        self, keys: Iterable[str], *, consistency: Consistency | None = None
    ) -> dict[str, Entry]:
        """Returns the entries of the keys that have a value, in the order of the keys.

        This is no snapshot.
        """
        if isinstance(keys, str):
            raise TypeError("get_many needs a list of keys, not a str")
        found = await read_many(self._transport, keys, self._level(consistency))
        return {key: entry for key, (entry, _) in found.items() if entry}

    async def put_many(
        self,
        values: Mapping[str, bytes | str],
        *,
        ttl: Ttl = None,
        content_type: str | None = None,
        consistency: Consistency | None = None,
        on_receipt: Callback = None,
    ) -> dict[str, str]:
        """Returns the new version of each key.

        This is not atomic: after an error, some of the values may be stored.
        """
        requests.expect("the values", values, Mapping)
        requests.check_callback("on_receipt", on_receipt)
        level = self._level(consistency)
        if ttl == "keep":
            requests.level_of(consistency, requests.CONDITIONAL)
            level = "linearizable"
        shared = {} if ttl is None else {"ttl": requests.ttl_text(ttl)}
        if content_type:
            shared["content_type"] = requests.header("content_type", content_type)
        operations, large = {}, {}
        for key, value in values.items():
            operation, raw = _batches.operation("put", key), requests.value_bytes(value)
            if len(raw) > _batches.BYTES_MAX:
                large[key] = raw
            else:
                operations[key] = (
                    operation | shared | {"value_base64": base64.b64encode(raw).decode()}
                )
        versions: dict[str, str] = {}
        try:
            for key, raw in large.items():
                versions[key] = await self.put(
                    key,
                    raw,
                    ttl=ttl,
                    content_type=content_type,
                    consistency=level,
                    on_receipt=on_receipt,
                )
            versions |= await self._write_many(operations, level, on_receipt)
        except StoreError as error:
            error.may_be_applied |= bool(versions)
            raise
        return {key: versions[key] for key in values}

    async def delete_prefix(
        self, prefix: str, *, consistency: Consistency | None = None, on_receipt: Callback = None
    ) -> int:
        """Deletes the keys that begin with the prefix, and returns their number.

        This is not atomic.
        """
        listing, level, count = Listing(self._transport, prefix), self._level(consistency), 0
        requests.check_callback("on_receipt", on_receipt)
        if not prefix:
            raise ValueError("delete_prefix needs a prefix: an empty one would delete all keys")
        try:
            while (keys := await listing.keys()) is not None:
                await self._delete_many(keys, level, on_receipt)
                count += len(keys)
        except StoreError as error:
            error.may_be_applied |= count > 0
            raise
        return count

    async def mirror(
        self,
        prefix: str = "",
        *,
        consistency: Consistency | None = None,
        on_change: Callable[[Change], object] | None = None,
    ) -> Mirror:
        """Returns a filled map of the keys with the prefix, which follows the store until it is
        closed.
        """
        requests.check_callback("on_change", on_change)
        if inspect.iscoroutinefunction(on_change):
            raise TypeError("on_change must not be async. To await changes, use watch()")
        watch = Watch(self._transport, prefix, consistency)
        return Mirror(watch, await watch.current(), on_change)

    def _level(self, consistency: Consistency | None) -> Consistency | None:
        return requests.level_of(consistency) or self._usual

    async def _write(self, request: Request, options: WriteOptions) -> Response:
        response = await self._transport.of_key(request, options.get("on_trace"))
        if response.status == 412:
            raise response.error()
        if response.status == 404 and "If-Match" in request.headers:
            raise _no_value()
        if response.status < 300 and (on_receipt := options.get("on_receipt")):
            on_receipt(response.json())
        return response

    async def _compute(self, request: Request, options: WriteOptions) -> Json:
        receipt = (await self._write(request, options)).json()
        self._transport.warn_of_two_copies(receipt)
        return receipt

    async def _delete_many(
        self, keys: Iterable[str], level: Consistency | None, on_receipt: Callback = None
    ) -> None:
        operations = {key: _batches.operation("delete", key) for key in keys}
        await self._write_many(operations, level, on_receipt)

    async def _write_many(
        self, operations: dict[str, Json], level: Consistency | None, on_receipt: Callback
    ) -> dict[str, str]:
        results = await _batches.run(self._transport, operations, level)
        if on_receipt:
            for key in operations:
                on_receipt(results[key]["receipt"])
        return {key: result["receipt"]["version"] for key, result in results.items()}


def _no_value() -> ConditionFailed:
    return ConditionFailed(
        "412 precondition-failed: the key has no value", 412, "precondition-failed"
    )
