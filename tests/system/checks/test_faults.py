"""Injects faults into real processes. No acknowledged write may be lost, and the cluster must report its state accurately."""

import argparse
from collections.abc import Callable

import pytest
from faults import ALONE, CASES


@pytest.mark.parametrize("case", [
    pytest.param(case, id=name, marks=pytest.mark.alone if name in ALONE else ()) for name, case in CASES.items()
])
def test_faults(case: Callable[[argparse.Namespace], None], options: argparse.Namespace) -> None:
    case(options)
