"""Trains whole models through `est.Run`, on this tree and on a release, in alternating turns: `make bench-models`.

dlrm    a click model with Criteo's 26 tables and a cross network
sasrec  a transformer over histories of 200 items, with one table of ten million items
hstu    a ranker over 2,048 events of each user
ngram   a GPT with a table of hashed n-grams, which accumulates four batches in a step

Every batch is new. The tables have row-wise Adagrad on three replicas with fsync, and the layers have Adam. On the CPU,
a sleep stands for the layers' work, and their state has its real size. `--device cuda` computes them.

The side `free` has the same loop without Evershard, and its lookups return constants. No tables can be faster.

A turn times one whole loop, until the servers have its last commit. Figures and ratios are medians over the turns, the
latter with their range. Below 1 is better. docs/internals/testing.md#train-whole-models has the method and its limits.
"""

from __future__ import annotations

import ast
import multiprocessing
import statistics
import sys
from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import NamedTuple

import build_side
import cli
import compare
import models_rank
import models_turn
import report
import torch
import turns
from build_side import Build
from models_rank import Plan
from models_shapes import SHAPES
from models_turn import Figures

import evershard as es

SIDES = ["tree", "release", "free"]
#: With fewer commits in a turn, the last one takes too large a share of its time.
COMMITS_MIN = 3
#: The warm-up has this share of the timed steps, and so has a turn of `free`, whose steps are all alike.
SHORT_SHARE = 0.1
FIELDS = {"step_ms": "step", "trainer_cpu_ms": "trainer's CPU", "servers_cpu_ms": "servers' CPU"}
HEADER = ["case", "ranks", "ms per step", "this tree", "release", "free tables", "over release", "over free tables"]


class Side(NamedTuple):
    name: str
    build: Build
    #: See `Plan`.
    options: dict[str, object] | None


def plan_of(case: str, ranks: int, side: Side, args: cli.Args) -> Plan:
    shape = SHAPES[case]
    is_gpu = args.device == "cuda"
    samples = max(round(args.scale * (shape.gpu_samples if is_gpu else shape.cpu_samples)), 1)
    sleep_ms = None if is_gpu or args.compute else shape.sleep_ms * samples / shape.cpu_samples
    steps = max(round(args.length * shape.steps), 1)
    few = max(round(SHORT_SHARE * steps), 2)
    timed = few if side.options is None else steps
    return Plan(case, ranks, args.device, samples, args.layers, sleep_ms, few, timed, side.options)


def take_turn(side: Side, plan: Plan) -> Figures:
    """Runs in a new process, which imports the side's package."""
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn"), build_side.select, (side.build,)) as pool:
        return pool.submit(models_turn.measure, plan).result()


def measure(case: str, ranks: int, sides: Sequence[Side], args: cli.Args) -> dict[str, list[Figures]]:
    """The figures of each turn, by side."""
    parameters = sum(shape.numel() for shape in models_rank.weight_shapes(SHAPES[case], args.layers))
    print(f"{case} on {ranks} rank(s): the layers have {12 * parameters / 1e6:.0f} MB with Adam's state")
    found: dict[str, list[Figures]] = {side.name: [] for side in sides}
    for turn, side in turns.order(sides, args.turns):
        plan = plan_of(case, ranks, side, args)
        figures = take_turn(side, plan)
        found[side.name].append(figures)
        line = f"  {side.name}: {plan.steps} steps of {figures.step_ms:.1f} ms"
        if side.options is not None:
            line += f" on {figures.version}, in at least {figures.commits} commit(s)"
            if figures.commits < COMMITS_MIN:
                line += ". That is too few for a steady figure: raise --length"
        print(line)
        record = {"side": side.name, "turn": turn, **plan._asdict(), **figures._asdict()}
        report.append_json(args.json, record | {"options": repr(side.options)})
    return found


def rows_of(found: dict[str, list[Figures]]) -> list[list[str]]:
    """One row for each figure: its label, the sides' medians and the ratios."""
    rows = []
    for field, label in FIELDS.items():
        values = {side: [getattr(turn, field) for turn in found.get(side, [])] for side in SIDES}
        medians = [f"{statistics.median(own):.1f}" if any(own) else "-" for own in values.values()]
        rows.append([label, *medians, *(turns.ratio(values["tree"], values[other]) for other in ("release", "free"))])
    return rows


def keyword(text: str) -> tuple[str, object]:
    """The value is a Python literal, or else a string."""
    name, equals, value = text.partition("=")
    if not (name.isidentifier() and equals):
        raise cli.UsageError(f"expected NAME=VALUE, not {text}")
    try:
        return name, ast.literal_eval(value)
    except (SyntaxError, ValueError):
        return name, value


def options(add: cli.Add) -> None:
    keywords = {"type": keyword, "action": "append", "default": [], "metavar": "NAME=VALUE"}
    add("--cases", type=cli.names(list(SHAPES)), default=list(SHAPES), help="comma-separated")
    add("--ranks", type=cli.count, nargs="+", default=[1], help="numbers of DDP ranks, such as 1 2 4 (default: 1)")
    add("--device", choices=["cpu", "cuda"], default="cpu", help="cuda needs a GPU for each rank (default: cpu)")
    add("--sides", type=cli.names(SIDES), help=f"comma-separated, of {', '.join(SIDES)} (default: all)")
    add("--turns", type=cli.count, default=3, help="of each side (default: 3)")
    add("--length", type=cli.positive, default=1.0, help="multiplies the steps of a turn")
    add("--scale", type=cli.positive, default=1.0, help="multiplies the batch and the sleep")
    add("--layers", type=cli.positive, default=1.0, help="multiplies the depth and the widths of the layers")
    add("--compute", action="store_true", help="compute the layers on the CPU instead of sleeping")
    add("--option", **keywords, help="a keyword for est.Run on this tree, such as overlap=False; repeatable")
    add("--release-option", **keywords, help="the same for the release")
    add("--json", type=Path, metavar="FILE", help="append one JSON line per side and turn")
    add("--release", type=compare.release_in, metavar="DIR", help="has bin/ and evershard/; make passes it")


def sides_of(args: cli.Args) -> list[Side]:
    tree = compare.this_tree()
    sides = [Side("tree", tree, dict(args.option))]
    if args.release:
        sides.append(Side("release", args.release, dict(args.release_option)))
    elif args.release_option or "release" in (args.sides or ()):
        raise cli.UsageError("--release DIR must name the build of the side release")
    sides.append(Side("free", tree, None))
    return [side for side in sides if side.name in (args.sides or SIDES)]


def run(args: cli.Args) -> None:
    if args.device == "cuda" and (gpus := torch.cuda.device_count()) < max(args.ranks):
        raise cli.UsageError(f"PyTorch finds {gpus} GPUs for {max(args.ranks)} rank(s), which is too few for cuda")
    sides = sides_of(args)
    print(f"PyTorch {torch.__version__} on {args.device}")
    for side in sides:
        if side.options is not None:
            print(f"{side.name}: {side.build.packages / 'evershard'} and {side.build.server}, options {side.options}")
    rows: list[list[str]] = []
    status = 0
    for case in args.cases:
        for ranks in args.ranks:
            try:
                rows += [[case, str(ranks), *row] for row in rows_of(measure(case, ranks, sides, args))]
            except (OSError, RuntimeError, es.EvershardError) as error:
                print(f"{case} on {ranks} rank(s) failed: {error}", file=sys.stderr)
                status = 1
    print(report.table(HEADER, rows))
    if status:
        sys.exit(status)
