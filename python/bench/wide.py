"""Each public feature beside what a user would do otherwise, at two sizes: `make bench-wide`.

A figure is the CPU time of all processes. A ratio is the median of alternating turns, with their range. `others` is the
share of the servers and of evershardctl. `growth` is the cost per unit of size, over that at the smaller size: above 1,
the operation grows faster than its input. Most cases have one node with two shards.
"""

from __future__ import annotations

import contextlib
import datetime
import io
import statistics
import warnings
from collections.abc import Iterator
from typing import NamedTuple

import cli
import page
import page_text
import recording
import report
import turns
import wide_client
import wide_releases
import wide_retrieval
import wide_storage
import wide_torch
from wide_meter import Case, Cost

MODULES = (wide_client, wide_torch, wide_retrieval, wide_storage, wide_releases)
ALL_CASES = {name: case for module in MODULES for name, case in module.CASES.items()}
SIZES = ["small", "large", "tiny"]
HEADER = ["operation", "size", "ms", "others", "growth", "alternative", "its ms", "ratio"]
SECTION = "## Other operations"


class Result(NamedTuple):
    """A cost for each turn."""

    name: str
    size: int
    ours: list[Cost]
    alternative: str
    theirs: list[Cost]

    @property
    def ratios(self) -> list[float]:
        return [ours.total / theirs.total for ours, theirs in zip(self.ours, self.theirs)]


def median_ms(costs: list[Cost]) -> float:
    return statistics.median(cost.total for cost in costs)


def measure(case: Case, sizes: list[str], count: int) -> Iterator[Result]:
    by_name = dict(zip(SIZES, (*case.sizes, max(case.sizes[0] // 10, 1))))
    for size in (by_name[name] for name in sizes):
        for name, ours, alternative, theirs in case.pairs(size):
            own, other = turns.alternate(lambda side: side(), [ours, theirs], count)
            yield Result(name, size, own, alternative, other)


def rows_of(results: list[Result], unit: str) -> list[list[str]]:
    """Those of one operation follow each other."""
    rows = []
    for name in dict.fromkeys(result.name for result in results):
        same = sorted((result for result in results if result.name == name), key=lambda result: result.size)
        for result in same:
            ours, theirs = median_ms(result.ours), median_ms(result.theirs)
            share = sum(cost.others for cost in result.ours) / sum(cost.total for cost in result.ours)
            growth = ours / result.size / (median_ms(same[0].ours) / same[0].size)
            ratio = turns.ratio(result.ratios, [1] * len(result.ratios))
            own = [name, f"{result.size:,} {unit}", f"{ours:.2f}", f"{share:.0%}"]
            rows.append(
                [*own, "" if result is same[0] else f"{growth:.2f}", result.alternative, f"{theirs:.2f}", ratio]
            )
    return rows


def figures_of(results: list[Result]) -> recording.Figures:
    figures = {f"wide {one.name}, {one.size}": one.ratios for one in results}
    return figures | {f"wide {one.name}, {one.size} cpu": [cost.total for cost in one.ours] for one in results}


def with_section(document: str, figures: recording.Figures) -> str:
    """The performance page, with this benchmark's section replaced."""
    template = (page.HERE / "templates/performance.md").read_text()
    start = template.index(SECTION)
    end = template.index("\n## ", start)
    facts = {"wide": page_text.make_command(page.BENCHMARKS["wide"].words), "wide date": str(datetime.date.today())}
    section = page_text.fill(template[start:end], figures, facts)
    if f"\n{SECTION}\n" in document:
        return page_text.replace_section(document, section)
    following = template[end : template.index("\n", end + 1) + 1]
    before, after = document.split(following)
    return f"{before}\n{section}{following}{after}"


def options(add: cli.Add) -> None:
    add("cases", nargs="*", metavar="CASE", help=f"by default all: {', '.join(ALL_CASES)}")
    add(
        "--sizes", type=cli.names(SIZES), default=SIZES[:2], help="small,large by default. tiny only shows that it runs"
    )
    add("--turns", type=cli.count, default=3, help="how often each side is measured")
    add("--write", action="store_true", help="write its section of docs/reference/performance.md")


def run(args: cli.Args) -> None:
    results: list[Result] = []
    for name in cli.check_names(args.cases, list(ALL_CASES)) or ALL_CASES:
        # Runs print where they continue, and the libraries warn of such small models.
        with contextlib.redirect_stderr(io.StringIO()), warnings.catch_warnings():
            warnings.simplefilter("ignore")
            found = list(measure(ALL_CASES[name], args.sizes, args.turns))
        print(f"\n{name}\n{report.table(HEADER, rows_of(found, ALL_CASES[name].unit))}")
        results += found
    figures = figures_of(results)
    for name, values in figures.items():
        recording.add(name, *values)
    if args.write:
        file = page.ROOT / "docs/reference/performance.md"
        try:
            file.write_text(with_section(file.read_text(), figures))
        except page_text.MissingFigure as error:
            raise cli.UsageError(f"--write needs the page's cases at both sizes, and two turns: {error}") from None
        print(f"\nwrote {file.relative_to(page.ROOT)}")
