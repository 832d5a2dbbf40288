"""A model of what concurrent calls of an adapter may observe for one cache entry or session.

The calls must have an order that agrees with their times and explains their results. The model relaxes that only where
docs/consistency.md and the packages' READMEs do.
"""

import functools
import math
from dataclasses import dataclass

LOGGED_OUT = "logged out"
SAVES = ("create", "set")
REMOVALS = ("delete", "logout")

Period = tuple[float, float]


@dataclass(frozen=True)
class Call:
    name: str
    value: str
    start: float
    end: float
    """Infinite if the call has failed, because it may then take effect at any later time."""
    result: object

    @property
    def has_failed(self) -> bool:
        return self.end == math.inf

    def overlaps(self, start: float, end: float) -> bool:
        return self.start <= end and start <= self.end


@dataclass
class Faults:
    outages: list[Period]
    """When a node was dead, paused or just back."""
    onsets: list[Period]
    """When a node was being killed or paused, or even quorums did not answer."""


def violation(calls: list[Call], faults: Faults) -> str | None:
    """Returns the rule that the calls of one key break."""
    calls = [call for call in calls if call.name in SAVES + REMOVALS or (call.name == "get" and not call.has_failed)]

    winners = sum(call.name == "delete" and call.result is True for call in calls)
    if winners > sum(call.name in SAVES for call in calls):
        return "several deletes redeem one value"

    deletes = [call for call in calls if call.name == "delete" and not call.has_failed]
    if _has_order(calls, faults, {call for call in deletes if _may_misreport(call, calls, faults)}):
        return None
    if _has_order(calls, faults, set(deletes)) and any(call.result is False for call in deletes):
        return "a delete misreports whether it has removed a value"
    if any(call.name == "logout" for call in calls):
        return "a logout is undone, or a confirmed write is lost"
    return "a confirmed write is lost"


def _rivals(call: Call, calls: list[Call]) -> list[Call]:
    return [other for other in calls if other is not call and other.name != "get" and other.overlaps(call.start, call.end)]


def _is_during(call: Call, periods: list[Period]) -> bool:
    return any(call.overlaps(*period) for period in periods)


def _may_misreport(delete: Call, calls: list[Call], faults: Faults) -> bool:
    """Without consensus, a race may have no winner. Nor can anyone tell the outcome of a round that loses a replica halfway."""
    return _is_during(delete, faults.onsets) or (_is_during(delete, faults.outages) and bool(_rivals(delete, calls)))


def _is_early_read(call: Call, calls: list[Call], faults: Faults) -> bool:
    """A read that relies on the fallback may see a running write, which the next read may not."""
    if call.name != "get" or not _is_during(call, faults.outages):
        return False
    return any(call.result == (rival.value if rival.name in SAVES else None) for rival in _rivals(call, calls))


def _next_states(call: Call, state: str | None, may_misreport: bool) -> list[str | None]:
    if call.name == "get":
        return [state] if call.result == (None if state == LOGGED_OUT else state) else []
    if call.name == "logout" or state == LOGGED_OUT:
        return [LOGGED_OUT]
    if call.name in SAVES:
        return [call.value]
    return [None] if call.has_failed or may_misreport or call.result == (state is not None) else []


def _has_order(calls: list[Call], faults: Faults, misreporting: set[Call]) -> bool:
    steps = [(call, call.has_failed) for call in calls if not _is_early_read(call, calls, faults)]
    # A plain write may take effect twice, so each save gets a second, optional step.
    steps += [(call, True) for call in calls if call.name in SAVES]

    @functools.cache
    def can_finish(remaining: frozenset[int], state: str | None) -> bool:
        if not remaining:
            return True

        first_end = min(steps[index][0].end for index in remaining)
        for index in remaining:
            call, is_optional = steps[index]
            if call.start > first_end:
                continue
            states = _next_states(call, state, call in misreporting) + ([state] if is_optional else [])
            if any(can_finish(remaining - {index}, after) for after in states):
                return True
        return False

    return can_finish(frozenset(range(len(steps))), None)
