"""Counts what a run adds to a step between commits, on the tests' simulated GPU: `make bench-device-counts`.

tables  26 and 300 tables of width 16, with 64 ids each. The batch repeats, so all rows are resident
dlrm    the tables, batches and local state of that model of `make bench-models`. Every batch is new

The model only looks up predicted ids, so every count is Evershard's. The CPU time is that of the training thread with
its backward pass. It leaves out the time inside the device's operators, but includes passing each to the simulation.
The process's CPU time and the wall time leave out the same time, so other threads can work during it, as on a GPU.

To count another release, name its package in PYTHONPATH and its server in EVERSHARD_BIN.
"""

from __future__ import annotations

import importlib
import sys
from collections.abc import Sequence
from pathlib import Path
from types import ModuleType

import cli
import models_rank
import numpy as np
import report
import system_evershard as system
import torch
from models_shapes import SHAPES

import evershard as es

TIMES = ["CPU, ms", "process, ms", "wall, ms"]
HEADER = ["case", "bytes to the host", "bytes to the device", "waits", "kernels", *TIMES, "calls", "host calls"]
TABLE_COUNTS = (26, 300)


def load_counting() -> ModuleType:
    """Its import registers the simulated device for the rest of the process."""
    sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "tests" / "device"))
    torch.set_num_threads(1)
    return importlib.import_module("counting")


def row_of(case: str, counts: Sequence[float]) -> list[str]:
    return [case, *(f"{one:,}" if isinstance(one, int) else f"{one:.1f}" for one in counts)]


def tables(args: cli.Args) -> None:
    counting = load_counting()
    found = {}
    with system.local(1, shards=2) as cluster:
        for count in TABLE_COUNTS:
            batch = list(torch.randint(1000, (count, 64), generator=torch.Generator().manual_seed(0)))
            batches = [batch] * (counting.WARM_UP + 5)
            found[count] = counting.count_step(cluster, f"tables-{count}", [1000] * count, 16, batches)
    print(report.table(HEADER, [row_of(f"{count} tables", counts) for count, counts in found.items()]))
    few, many = found.values()
    print(f"ratios: {many.kernels / few.kernels:.2f} of kernels, {many.operators / few.operators:.2f} of calls")


def dlrm(args: cli.Args) -> None:
    counting = load_counting()
    print(f"counting {Path(es.__file__).parent}")
    shape = SHAPES["dlrm"]
    rng = np.random.default_rng(0)
    drawn = [shape.draw(rng, shape.cpu_samples) for _ in range(counting.WARM_UP + args.steps + 2)]
    batches = [list(map(torch.from_numpy, batch.ids)) for batch in drawn]
    # Adam has two moments for each weight.
    layers = 3 * models_rank.weight_shapes(shape, 1.0)
    with system.local(1, shards=2) as cluster:
        counts = counting.count_step(cluster, "dlrm", shape.rows, shape.dim, batches, layers)
    print(report.table(HEADER, [row_of("dlrm", counts)]))


CASES = {"tables": tables, "dlrm": dlrm}


def options(add: cli.Add) -> None:
    add("--steps", type=cli.count, default=20, help="counted steps of dlrm (default: 20)")
