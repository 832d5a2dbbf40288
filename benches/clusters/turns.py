"""Measures two sides alternately, so that neither always goes first."""

from collections.abc import Callable, Sequence
from typing import TypeVar

Side = TypeVar("Side")
Result = TypeVar("Result")


def in_turn(number: int, pair: Sequence[Side]) -> Sequence[Side]:
    """Swaps the pair in every other round. A second call swaps it back."""
    return pair[::-1] if number % 2 else pair


def take_turns(rounds: int, sides: Sequence[Side], measure: Callable[[Side], Result]) -> list[Sequence[Result]]:
    """Returns the results of each round, in the order of `sides`."""
    return [in_turn(number, [measure(side) for side in in_turn(number, sides)]) for number in range(rounds)]
