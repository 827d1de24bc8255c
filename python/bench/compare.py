"""Runs the README's benchmarks on this tree and on a release, in alternating turns: `make bench-compare`.

Each side has its own Python package and servers, with default settings. Ratios are this tree's over the release's, so
below 1 is better. They are medians over the turns, with their range.

step-r1, step-r3  the standard step of bench-peers with one worker, on 1 and 3 replicas
run               est.Run on the 26 tables of bench-training; a turn ends with a commit
lasting           run with recovery points, in turns of 400 steps; compare the means (only on request)
usual             run with Adam, dense layers, a scheduler and clipping (only on request)
micro             run with overlap=True, and each batch and its sleep divided into four micro-batches
micro-ranks       micro on two DDP ranks, with no_sync(); the worker's CPU is that of the first
micro-long        four whole batches in each step, so that one sleep covers the commit
hstu, ngram       its BSP steps of 15 and 60 MB

If FBGEMM is installed, it takes turns too in the cases of one trainer, and a second table compares this tree with it.

The servers' CPU includes flushes and compaction. These come in bursts, so each turn is charged their mean over all
turns. A flush cycle of step-r3 or run is longer than the default turns: to cover one, use --length 5.
"""

from __future__ import annotations

import importlib.util
import statistics
import sys
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path

import build_side
import cli
import headlines
import report
import turns
from build_side import Build

import evershard as es
from evershard.local import find_binary

#: The figures of each turn of one side.
Measured = list[dict[str, float]]


def figures(measured: Measured) -> dict[str, list[float]]:
    flushes = statistics.mean(turn["flush_cpu_ms"] for turn in measured)
    return {
        "step": [turn["step_ms"] for turn in measured],
        "  mean of the turns": [statistics.mean(turn["step_ms"] for turn in measured)],
        "servers' CPU": [turn["foreground_cpu_ms"] + flushes for turn in measured],
        "  without flushes": [turn["foreground_cpu_ms"] for turn in measured],
        "  flushes alone": [flushes],
        "worker's CPU": [turn["worker_cpu_ms"] for turn in measured],
    }


def rows_of(case: str, tree: Measured, other: Measured, labels: Sequence[str] = ()) -> list[list[str]]:
    """One row for each of `labels`, or else for each figure."""
    ours = figures(tree)
    theirs = figures(other)
    rows = []
    for label in labels or ours:
        medians = [f"{statistics.median(side[label]):.2f}" for side in (ours, theirs)]
        rows.append([case, label, *medians, turns.ratio(ours[label], theirs[label])])
    return rows


def compare(case: str, builds: dict[str, Build], args: cli.Args) -> dict[str, Measured]:
    with ExitStack() as stack:
        plan = case, args.turns, args.length, args.scale
        sides = [stack.enter_context(build_side.started(build, *plan)) for build in builds.values()]
        print(f"{case}: {args.turns} turns of {sides[0].version} and {sides[1].version}")
        by_side = turns.alternate(lambda side: side.take_turn(), sides, args.turns)
    for name, side, measured in zip(builds, sides, by_side):
        for turn, found in enumerate(measured):
            report.append_json(args.json, {"case": case, "side": name, "version": side.version, "turn": turn, **found})
    return dict(zip(builds, by_side))


def this_tree() -> Build:
    return Build(Path(es.__file__).parents[1], Path(find_binary()).resolve())


def release_in(text: str) -> Build:
    directory = Path(text).resolve()
    if not all((directory / name).is_file() for name in ("bin/evershard", "evershard/__init__.py")):
        raise cli.UsageError(f"{text} lacks bin/evershard or evershard/")
    return Build(directory, directory / "bin/evershard")


def options(add: cli.Add) -> None:
    default = [case for case in headlines.ALL if case not in ("lasting", "usual")]
    add("--cases", type=cli.names(list(headlines.ALL)), default=default, help="comma-separated")
    add("--turns", type=cli.count, default=4, help="of each side (default: 4)")
    add("--length", type=cli.positive, default=1.0, help="multiplies the steps of a turn")
    add("--scale", type=cli.positive, default=1.0, help="multiplies the rows of step-r1, step-r3, hstu and ngram")
    add("--json", type=Path, metavar="FILE", help="append one JSON line per side and turn")
    add("--release", type=release_in, required=True, metavar="DIR", help="has bin/ and evershard/; make passes it")


def run(args: cli.Args) -> None:
    builds = {"tree": this_tree(), "release": args.release}
    for name, build in builds.items():
        print(f"{name}: {build.packages / 'evershard'} and {build.server}")
    peer = {"fbgemm": builds["tree"]._replace(is_peer=True)} if importlib.util.find_spec("fbgemm_gpu") else {}
    if not peer:
        print(f"skipping fbgemm: {report.INSTALL_PEERS}")
    rows: list[list[str]] = []
    peer_rows: list[list[str]] = []
    status = 0
    for case in args.cases:
        try:
            found = compare(case, builds | peer if headlines.ALL[case].peer else builds, args)
        except (OSError, RuntimeError) as error:
            print(f"{case} failed: {error}", file=sys.stderr)
            status = 1
            continue
        rows += rows_of(case, found["tree"], found["release"])
        if "fbgemm" in found:
            peer_rows += rows_of(case, found["tree"], found["fbgemm"], ["step", "worker's CPU"])
    print(report.table(["case", "ms per step", "this tree", "release", "ratio (range)"], rows))
    if peer_rows:
        print("\n" + report.table(["case", "ms per step", "this tree", "FBGEMM", "ratio (range)"], peer_rows))
    if status:
        sys.exit(status)
