"""The non-streaming calls. `AsyncStore` inherits them, and `Store` runs them synchronously."""

from __future__ import annotations

import base64
import inspect
from collections.abc import Callable, Iterable, Mapping
from typing import TYPE_CHECKING, Any

from . import _batches, _locks
from . import _requests as requests
from ._clock import monotonic
from ._errors import ConditionFailed, StoreError, set_outcome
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
from ._retries import backoff, repeat_if_overtaken
from ._transport import Transport
from ._watches import Change, Mirror, Watch

if TYPE_CHECKING:
    from typing_extensions import Unpack


class Calls:
    def __init__(self, transport: Transport, *, has_fallback: bool = False) -> None:
        self._transport = transport
        self._has_fallback = has_fallback
        """Whether the caller has another way to write, so each write request gets one attempt."""
        self._default_level = transport.settings.consistency

    async def close(self) -> None:
        """Stops watches, mirrors, lock waits and elections, and releases locks and connections.

        The client remains usable: a later call reconnects.
        """
        leases = _locks.leases_of(self._transport)
        self._transport.closing.set()
        try:
            await _locks.release_all(leases)
        finally:
            for lease in leases:
                # A late release must close any connections that it reopens.
                lease.is_client_closed = True
            await self._transport.io.close()

    async def get(
        self, key: str, *, consistency: Consistency | None = None, on_trace: Callback = None
    ) -> Entry | None:
        """Returns None if the key has no value."""
        entry, _ = await read(self._transport, key, self._level(consistency), on_trace)
        return entry

    async def exists(
        self, key: str, *, consistency: Consistency | None = None, on_trace: Callback = None
    ) -> bool:
        """Returns whether the key has a value, without receiving the value."""
        # Use a conditional GET, because a failed HEAD has no body to explain the error.
        path = requests.target(requests.key_path(key), consistency=self._level(consistency))
        request = Request("GET", path, None, {"If-None-Match": "*"})
        response = await self._transport.request_key(request, on_trace)
        return response.status != 404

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
            value = requests.json_bytes(json)
            content_type = content_type or "application/json"

        request = requests.write(
            "PUT",
            key,
            options,
            requests.value_bytes(value),
            content_type,
            default_level=self._default_level,
            ttl=ttl,
        )
        return (await self._write(request, options)).version

    async def delete(self, key: str, **options: Unpack[WriteOptions]) -> None:
        """Deletes the value, if there is one."""
        await self._write(
            requests.write("DELETE", key, options, default_level=self._default_level), options
        )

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
        """Adds to a counter exactly once and returns the new value.

        Raises `OutOfRange` if the result would be below `min` or above `max`. The `ttl` applies
        only if this call creates the key.
        """
        low = None if min is None else requests.integer("min or max", min)
        high = None if max is None else requests.integer("min or max", max)

        request = requests.write(
            "PATCH",
            key,
            options,
            ttl=ttl,
            add=requests.integer("amount", amount),
            min=low,
            max=high,
        )
        return int((await self._apply_update(request, options))["value"])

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

        A missing key is created unless `if_exists` is set. The `ttl` applies only to a new key.
        """
        requests.check_type("the patch", patch, Mapping)
        request = requests.write(
            "PATCH",
            key,
            options,
            requests.json_bytes(dict(patch)),
            "application/merge-patch+json",
            ttl=ttl,
        )

        receipt = await self._apply_update(request, options)
        if "value" in receipt:
            return receipt["value"]

        # The receipt omits the value after a retry or if the value is large, so read it back.
        try:
            entry = await self.get(key, consistency="linearizable")
        except StoreError as error:
            set_outcome(error, may_be_applied=True)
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
        """Writes only if the key's current version is `version`.

        Pass `version=None` to require that the key is absent, and `value=None` to delete it.
        Returns the new version, or None if the condition failed.
        """
        requests.check_options(options, SwapOptions.__optional_keys__)
        conditional_options: WriteOptions = {
            **options,
            "if_match": version,
            "if_absent": version is None,
            "if_exists": False,
        }

        try:
            if value is None:
                return (
                    await self._write(
                        requests.write("DELETE", key, conditional_options), conditional_options
                    )
                ).version
            return await self.put(
                key, value, ttl=ttl, content_type=content_type, **conditional_options
            )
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
        requests.check_level(options.get("consistency"), requests.CONDITIONAL_LEVELS)
        requests.ttl_text(ttl)

        deadline = monotonic() + self._transport.settings.timeout
        attempt = 0
        while True:
            entry = await self.get(key, consistency="linearizable")
            if if_exists and not entry:
                raise _no_value_error()

            version = entry.version if entry else None
            content_type = entry.content_type if entry else None
            value = requests.value_bytes(change(entry.value if entry else None))
            if await self.swap(key, version, value, ttl=ttl, content_type=content_type, **options):
                return value

            if monotonic() >= deadline:
                raise StoreError(
                    f"timed out updating {key!r}: other clients kept changing it", 409, "conflict"
                )
            await self._transport.io.wait(timeout=backoff(attempt))
            attempt += 1

    async def get_many(
        self, keys: Iterable[str], *, consistency: Consistency | None = None
    ) -> dict[str, Entry]:
        """Returns the entries of the keys that have a value, in the order of the keys.

        The result is not a snapshot.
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
        requests.check_type("the values", values, Mapping)
        requests.check_callback("on_receipt", on_receipt)
        level = self._level(consistency)
        if ttl == "keep":
            requests.check_level(consistency, requests.CONDITIONAL_LEVELS)
            level = "linearizable"

        common_fields = {} if ttl is None else {"ttl": requests.ttl_text(ttl)}
        if content_type:
            common_fields["content_type"] = requests.header("content_type", content_type)

        operations = {}
        large_values = {}
        for key, value in values.items():
            operation = _batches.operation("put", key)
            raw = requests.value_bytes(value)
            if len(raw) > _batches.BYTES_MAX:
                large_values[key] = raw
            else:
                operations[key] = (
                    operation | common_fields | {"value_base64": base64.b64encode(raw).decode()}
                )

        versions: dict[str, str] = {}
        try:
            for key, raw in large_values.items():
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
            set_outcome(error, may_be_applied=error.may_be_applied or bool(versions))
            raise
        return {key: versions[key] for key in values}

    async def delete_many(
        self,
        keys: Iterable[str],
        *,
        consistency: Consistency | None = None,
        on_receipt: Callback = None,
    ) -> None:
        """Deletes the values of those keys that have one.

        This is not atomic: after an error, some of the values may be deleted.
        """
        if isinstance(keys, str):
            raise TypeError("delete_many needs a list of keys, not a str")
        level = self._level(consistency)
        requests.check_callback("on_receipt", on_receipt)

        operations = {key: _batches.operation("delete", key) for key in keys}
        await self._write_many(operations, level, on_receipt)

    async def delete_prefix(
        self, prefix: str, *, consistency: Consistency | None = None, on_receipt: Callback = None
    ) -> int:
        """Deletes the keys that begin with the prefix, and returns how many there were.

        This is not atomic. The keys are always listed at `quorum`, whatever the deletes' level.
        """
        listing = Listing(self._transport, prefix)
        level = self._level(consistency)
        requests.check_callback("on_receipt", on_receipt)
        if not prefix:
            raise ValueError("delete_prefix needs a prefix: an empty one would delete all keys")

        count = 0
        try:
            while (keys := await listing.keys()) is not None:
                await self._purge(keys, level, on_receipt)
                count += len(keys)
        except StoreError as error:
            set_outcome(error, may_be_applied=error.may_be_applied or count > 0)
            raise
        return count

    async def mirror(
        self,
        prefix: str = "",
        *,
        consistency: Consistency | None = None,
        on_change: Callable[[Change], object] | None = None,
    ) -> Mirror:
        """Loads the keys under the prefix into a map that stays up to date until it is closed."""
        requests.check_callback("on_change", on_change)
        if inspect.iscoroutinefunction(on_change):
            raise TypeError("on_change must not be async. To await changes, use watch()")

        watch = Watch(self._transport, prefix, consistency)
        return Mirror(watch, await watch.current(), on_change)

    def _level(self, consistency: Consistency | None) -> Consistency | None:
        return requests.check_level(consistency) or self._default_level

    async def _write(self, request: Request, options: WriteOptions) -> Response:
        timeout = self._transport.first_try_timeout(request) if self._has_fallback else None
        response = await self._transport.request_key(
            request, options.get("on_trace"), timeout=timeout
        )
        if response.status == 412:
            raise response.error()
        if response.status == 404 and "If-Match" in request.headers:
            raise _no_value_error()

        if response.status < 300 and (on_receipt := options.get("on_receipt")):
            on_receipt(response.json())
        return response

    async def _apply_update(self, request: Request, options: WriteOptions) -> Json:
        receipt = (await self._write(request, options)).json()
        self._transport.warn_if_two_copies(receipt)
        return receipt

    async def _purge(
        self, keys: list[str], level: Consistency | None, on_receipt: Callback = None
    ) -> None:
        """Deletes the keys, even if that undoes an update on top of a failed attempt."""
        await repeat_if_overtaken(
            lambda: self.delete_many(keys, consistency=level, on_receipt=on_receipt)
        )

    async def _write_many(
        self, operations: dict[str, Json], level: Consistency | None, on_receipt: Callback
    ) -> dict[str, str]:
        # A batch needs a whole attempt, because the node uses most of it before it reports.
        timeout = self._transport.settings.attempt_timeout if self._has_fallback else None
        results = await _batches.run(self._transport, operations, level, timeout=timeout)
        if on_receipt:
            for key in operations:
                on_receipt(results[key]["receipt"])
        return {key: result["receipt"]["version"] for key, result in results.items()}


def _no_value_error() -> ConditionFailed:
    return ConditionFailed(
        "412 precondition-failed: the key has no value", 412, "precondition-failed"
    )
