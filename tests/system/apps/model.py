"""A model of the results that a sequential program may observe for a single key."""

Call = tuple[str, int]


def apply(call: Call, value: int | None) -> tuple[int | None, object]:
    """Returns the new value of the key, and the result of the call."""
    match call:
        case ("put" | "put_many", new):
            return new, None
        case ("delete", _):
            return None, None
        case ("add", amount):
            return (value or 0) + amount, (value or 0) + amount
        case ("create", new):
            return (new, True) if value is None else (value, False)
    return value, value


class Model:
    """Tracks a key's possible states. Each consists of a value and the failed calls that may still take effect."""

    def __init__(self) -> None:
        self.states: set[tuple[int | None, frozenset[Call]]] = {(None, frozenset())}

    def raised(self, call: Call) -> None:
        self.states = {(value, pending | {call}) for value, pending in self.states}

    def allows(self, call: Call, result: object) -> bool:
        reached = self.states
        while reached := {(apply(late, value)[0], pending - {late}) for value, pending in reached for late in pending}:
            self.states |= reached
        self.states = {(apply(call, value)[0], pending) for value, pending in self.states if apply(call, value)[1] == result}
        return bool(self.states)
