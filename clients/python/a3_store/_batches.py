"""Runs any number of operations by splitting them into `/batch` requests."""

import base64
import collections
import itertools
from collections.abc import Iterable, Iterator

from ._clock import monotonic
from ._deadlines import FIRST_ATTEMPT_HEADER
from ._errors import StoreError
from ._io import Signal
from ._requests import Consistency, Request, json_bytes, key_bytes, new_id, target
from ._responses import Json, Response, error_of
from ._transport import Transport

# These are lower than the server's limits, so that a batch can finish within one attempt.
OPERATIONS_MAX = 500
BYTES_MAX = 2 << 20


def operation(name: str, key: str) -> Json:
    raw = key_bytes(key)
    if key.isascii():
        return {"op": name, "key": key}
    return {"op": name, "key_base64": base64.b64encode(raw).decode()}


async def run(
    transport: Transport,
    operations: dict[str, Json],
    level: Consistency | None,
    stop: Signal | None = None,
    timeout: float | None = None,
) -> dict[str, Json]:
    """Returns the result for each key.

    Failed operations are retried, and so are reads for which a response had no room. The timeout
    restarts whenever an operation succeeds. The result of a read may have its value omitted.
    """
    is_write = any(op["op"] != "get" for op in operations.values())
    if is_write and level == "linearizable":
        operations = {key: op | {"idempotency_key": new_id()} for key, op in operations.items()}

    # Give the node 70% of the attempt timeout, so that partial results arrive before we give up.
    node_timeout_ms = min(max(round(transport.settings.attempt_timeout * 700), 50), 60_000)
    omit_large = None if is_write else "true"
    request = Request(
        "POST",
        target("/batch", consistency=level, timeout=f"{node_timeout_ms}ms", omit_large=omit_large),
        None,
        {"Content-Type": "application/json"},
        is_write,
    )

    pending = collections.deque(operations)
    results = {}
    batch: list[Json] = []
    attempted_keys: set[str] = set()
    limit = OPERATIONS_MAX

    def fill() -> None:
        keys: Iterable[str] = itertools.islice(pending, limit)
        if request.first_attempt_at is not None:
            # A node takes every write in a retry for one that has had an attempt.
            keys = itertools.takewhile(attempted_keys.__contains__, keys)

        batch[:] = _take_until_full(operations[key] for key in keys)
        request.body = json_bytes({"ops": batch})
        request.keys = list(itertools.islice(pending, len(batch))) if is_write else ()
        attempted_keys.update(request.keys)

    def shrink(_error: StoreError) -> None:
        """Retries with a smaller batch, in case the values are large or the network is slow."""
        nonlocal limit
        limit = max(len(batch) // 8, 1)
        fill()

    while pending:
        # Keys that have had an attempt come first. Without them, the batch is not a retry.
        if pending[0] not in attempted_keys:
            request.first_attempt_at = None
            request.headers.pop(FIRST_ATTEMPT_HEADER, None)

        fill()
        sent_at = monotonic()
        outcomes = await transport.request(
            request, _decode, stop=stop, timeout=timeout, on_slow=shrink
        )

        failure = None
        sent_keys = [pending.popleft() for _ in batch]
        for key, result in zip(sent_keys, outcomes, strict=True):
            if isinstance(result, StoreError):
                pending.appendleft(key)
                if is_write and result.may_be_applied:
                    request.first_attempt_at = request.first_attempt_at or sent_at
                if result.is_transient:
                    failure = result
            else:
                results[key] = result

        request.may_be_applied = is_write
        if failure and request.answered_by is not None:
            transport.routes.avoid(request.answered_by, failure)
    return results


def _take_until_full(operations: Iterable[Json]) -> Iterator[Json]:
    size = 0
    for op in operations:
        yield op
        if (size := size + len(op.get("value_base64", ""))) >= BYTES_MAX:
            return


def _decode_result(result: Json) -> Json | StoreError:
    if result["status"] in (200, 201, 404) or result["problem"]["code"] == "value-omitted":
        return result
    return error_of(result["status"], result["problem"])


def _decode(response: Response) -> list[Json | StoreError]:
    """Returns each operation's result or error. Raises if all of them failed."""
    results = [_decode_result(result) for result in response.json_with("results")["results"]]

    errors = [result for result in results if isinstance(result, StoreError)]
    if len(errors) == len(results):
        error = min(errors, key=lambda error: error.is_transient)
        error.may_be_applied = any(error.may_be_applied for error in errors)
        raise error
    return results
