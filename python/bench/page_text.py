"""Fills the templates of `make bench-page`.

``{{name}}`` is a fact, such as the date. ``{{name|ms}}`` is a figure's median, unit and range, as in
"67 ms (65 to 70)". ``{{name|ms|median}}`` leaves out the range.
"""

from __future__ import annotations

import math
import re
import statistics
from collections.abc import Mapping

from recording import Figures

PLACE = re.compile(r"\{\{(.*?)\}\}")
#: Units that need a fixed number of decimals. The unit itself is not shown.
DECIMALS = {"ratio": 2, "auc": 4}


class MissingFigure(Exception):
    pass


def decimals(values: list[float], unit: str) -> int:
    """Two significant digits at least, for the largest value."""
    largest = max(map(abs, values))
    return DECIMALS.get(unit, min(max(1 - math.floor(math.log10(largest)), 0), 2) if largest else 0)


def figure(values: list[float], unit: str, has_range: bool) -> str:
    if unit == "%":
        values = [100 * value for value in values]
    places = decimals(values, unit)
    # Adding 0.0 turns -0.0 into 0.0.
    median, low, high = (f"{round(pick(values), places) + 0.0:.{places}f}" for pick in (statistics.median, min, max))
    shown = median + ("" if unit in ("", *DECIMALS) else unit if unit == "%" else f" {unit}")
    return f"{shown} ({low} to {high})" if has_range else shown


def fill(template: str, figures: Figures, facts: Mapping[str, str]) -> str:
    def text_of(place: re.Match[str]) -> str:
        name, *form = place[1].split("|")
        if not form:
            return facts[name]
        if len(figures.get(name, ())) < 2:
            raise MissingFigure(f"{name!r} was not measured twice: see whether its benchmark has skipped a peer")
        return figure(figures[name], form[0], has_range=form[1:] != ["median"])

    return PLACE.sub(text_of, template)


def make_command(words: str) -> str:
    name, _, arguments = words.partition(" ")
    return f'make bench-{name} ARGS="{arguments}"' if arguments else f"make bench-{name}"


def replace_section(document: str, section: str) -> str:
    """`section` begins with its heading."""
    start = document.index(f"\n{section.splitlines()[0]}\n") + 1
    end = document.index("\n## ", start)
    return document[:start] + section + document[end:]
