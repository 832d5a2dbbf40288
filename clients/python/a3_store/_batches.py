"""Any number of operations by `/batch`."""

import base64
import collections
import itertools
from collections.abc import Iterable, Iterator

from ._errors import StoreError
from ._io import Signal
from ._requests import Consistency, Request, json_bytes, key_bytes, new_id, target
from ._responses import Json, Response, error_of
from ._transport import Transport

# Both are below the limits of a node, so that a batch fits into one attempt.
OPERATIONS_MAX = 500
BYTES_MAX = 2 << 20


def operation(name: str, key: str) -> Json:
    raw = key_bytes(key)
    return (
        {"op": name, "key": key}
        if key.isascii()
        else {"op": name, "key_base64": base64.b64encode(raw).decode()}
    )


async def run(
    transport: Transport,
    operations: dict[str, Json],
    level: Consistency | None,
    stop: Signal | None = None,
) -> dict[str, Json]:
    """Returns the result for each key.

    Retries failed operations. The timeout begins again whenever one succeeds.
    """
    is_write = any(op["op"] != "get" for op in operations.values())
    if is_write and level == "linearizable":
        operations = {key: op | {"idempotency_key": new_id()} for key, op in operations.items()}
    # The node must report its partial results before the client leaves it.
    timeout = f"{min(max(round(transport.settings.attempt_timeout * 700), 50), 60_000)}ms"
    request = Request(
        "POST",
        target("/batch", consistency=level, timeout=timeout),
        None,
        {"Content-Type": "application/json"},
        is_write,
    )
    waiting, results = collections.deque(operations), {}
    batch: list[Json] = []
    limit = OPERATIONS_MAX

    def fill() -> None:
        batch[:] = _fitting(operations[key] for key in itertools.islice(waiting, limit))
        request.body = json_bytes({"ops": batch})
        request.keys = list(itertools.islice(waiting, len(batch))) if is_write else ()

    def shrink() -> None:
        """Large values or a slow network would let each attempt of the same size fail."""
        nonlocal limit
        limit = max(len(batch) // 8, 1)
        fill()

    while waiting:
        fill()
        outcomes, failure = (
            await transport.request(request, _decode, stop=stop, on_slow=shrink),
            None,
        )
        for key, result in zip([waiting.popleft() for _ in batch], outcomes, strict=True):
            if isinstance(result, StoreError):
                waiting.appendleft(key)
                failure = result if result.is_transient else failure
            else:
                results[key] = result
        request.may_be_applied = is_write
        if failure and request.answered_by is not None:
            transport.routes.avoid(request.answered_by, failure)
    return results


def _fitting(operations: Iterable[Json]) -> Iterator[Json]:
    size = 0
    for op in operations:
        yield op
        if (size := size + len(op.get("value_base64", ""))) >= BYTES_MAX:
            return


def _decode(response: Response) -> list[Json | StoreError]:
    """Raises if no operation has succeeded."""
    results = [
        result
        if result["status"] in (200, 201, 404) or result["problem"]["code"] == "batch-answer-full"
        else error_of(result["status"], result["problem"])
        for result in response.json_with("results")["results"]
    ]
    errors = [result for result in results if isinstance(result, StoreError)]
    if len(errors) == len(results):
        error = min(errors, key=lambda error: error.is_transient)
        error.may_be_applied = any(error.may_be_applied for error in errors)
        raise error
    return results
