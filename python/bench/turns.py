"""Comparisons in alternating turns.

A shared machine's speed drifts by more than most differences. So the sides of a comparison run one after another, in an
order that reverses at each turn (ABBA), and only figures of the same turn are divided.
"""

from __future__ import annotations

import statistics
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import TypeVar

Side = TypeVar("Side")
Figures = TypeVar("Figures")


def order(sides: Sequence[Side], turns: int) -> Iterator[tuple[int, Side]]:
    """Each run's turn and side."""
    for turn in range(turns):
        for side in reversed(sides) if turn % 2 else sides:
            yield turn, side


def alternate(measure: Callable[[Side], Figures], sides: Sequence[Side], turns: int) -> list[list[Figures]]:
    """For each side, what `measure(side)` returned in each turn."""
    found: list[list[Figures]] = [[] for _ in sides]
    for _, place in order(range(len(sides)), turns):
        found[place].append(measure(sides[place]))
    return found


def ratio(numerators: Iterable[float], denominators: Iterable[float]) -> str:
    """The median of the turns' ratios, and their range if there are several. Omits turns that would divide by zero."""
    ratios = [top / bottom for top, bottom in zip(numerators, denominators) if bottom]
    if not ratios:
        return "-"
    median = f"{statistics.median(ratios):.2f}"
    return median if len(ratios) == 1 else f"{median} ({min(ratios):.2f} to {max(ratios):.2f})"
