"""Predicts whether the values that a call is about to read are large.

A batch returns values as JSON, mostly in base64, so a large value is cheaper in a request of its
own. Nodes do not tell the size in advance, but keys in one folder tend to have similar values.
"""

import os.path
from collections.abc import Sequence

# From this average size on, separate requests are faster than a batch.
LARGE_VALUE_BYTES = 256 * 1024
FOLDERS_MAX = 1000
# The weight of one value in the average, so that a single missing key does not change the method.
SAMPLE_WEIGHT = 1 / 8


def folder_of(keys: Sequence[str]) -> str:
    """Returns what the first and the last key have in common, up to its last slash."""
    return os.path.commonprefix([*keys[:1], *keys[-1:]]).rpartition("/")[0]


class ValueSizes:
    """The average size of the values that a client has recently read, by folder."""

    def __init__(self) -> None:
        self._averages: dict[str, float] = {}

    def are_large(self, folder: str) -> bool:
        return self._averages.get(folder, 0) >= LARGE_VALUE_BYTES

    def set_average(self, folder: str, size: float) -> None:
        if len(self._averages) >= FOLDERS_MAX:
            self._averages = {}
        self._averages[folder] = size

    def add_sample(self, folder: str, size: int) -> None:
        average = self._averages.get(folder, size)
        self.set_average(folder, average + SAMPLE_WEIGHT * (size - average))
