"""Formats the measurements as a Markdown table."""

from collections.abc import Sequence
from dataclasses import dataclass
from statistics import median

from .feature import Feature, Sample

HEADER = "| feature | input | metric | a3.store | baseline | baseline's result | ratio (range) |\n" + "|---" * 7 + "|"


@dataclass(frozen=True)
class Row:
    feature: Feature
    size: int
    metric: str
    # Each round has a sample of a3.store and one of the baseline.
    rounds: list[Sequence[Sample]]

    @property
    def ratios(self) -> list[float]:
        return [ours[self.metric] / baseline[self.metric] for ours, baseline in self.rounds]

    def __str__(self) -> str:
        ours, baseline = (duration(median(sample[self.metric] for sample in side)) for side in zip(*self.rounds, strict=True))
        ratio = f"**{median(self.ratios):.2f}** ({min(self.ratios):.2f} to {max(self.ratios):.2f})"
        feature = self.feature
        cells = [feature.name, feature.inputs.describe(self.size), self.metric, ours, feature.baseline_name, baseline, ratio]
        return f"| {' | '.join(cells)} |"


def duration(seconds: float) -> str:
    milliseconds = float(f"{1000 * seconds:.3g}")
    return f"{milliseconds:,g} ms"


def table(rows: list[Row]) -> str:
    worst_first = sorted(rows, key=lambda row: median(row.ratios), reverse=True)
    return "\n".join([HEADER, *map(str, worst_first)])
