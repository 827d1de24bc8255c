"""Hands a benchmark's figures to `make bench-page`, which names a file in $BENCH_FIGURES. Otherwise it does nothing."""

from __future__ import annotations

import json
import os
from collections import defaultdict
from collections.abc import Iterable
from pathlib import Path

VARIABLE = "BENCH_FIGURES"
#: By name, one value for each turn, round or fault.
Figures = dict[str, list[float]]


def add(name: str, *values: float) -> None:
    if VARIABLE in os.environ:
        with open(os.environ[VARIABLE], "a") as file:
            print(json.dumps([name, list(map(float, values))]), file=file)


def add_ratios(name: str, numerators: Iterable[float], denominators: Iterable[float]) -> None:
    add(name, *(top / bottom for top, bottom in zip(numerators, denominators)))


def read(files: Iterable[Path]) -> Figures:
    """Joins the values that have one name."""
    found: Figures = defaultdict(list)
    for file in files:
        for name, values in map(json.loads, file.read_text().splitlines()):
            found[name] += values
    return dict(found)
