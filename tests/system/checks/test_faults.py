"""Injects faults into real processes. No acknowledged write may be lost, and the cluster must report its state accurately."""

import argparse
from collections.abc import Callable

import pytest
from faults import CASES


@pytest.mark.parametrize("case", CASES.values(), ids=CASES.keys())
def test_faults(case: Callable[[argparse.Namespace], None], options: argparse.Namespace) -> None:
    case(options)
