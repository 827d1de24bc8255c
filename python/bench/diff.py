"""The time and memory of `checkpoint diff`, against only reading all rows of both versions with the same program.

Every row differs between the versions, and so does its optimizer state. The cases:

  same     one table under Adagrad, whose versions have the same order of rows
  rewound  the same, but the second version was restored and trained again, so the first must be sorted anew
  layers   a run whose dense layers have as many weights as that table, under Adam

The files are in the page cache, which makes reading as fast as it can be. Each checkpoint is a base. The report
includes its page. Nothing is asserted.
"""

from __future__ import annotations

import contextlib
import re
import statistics
import subprocess
import time
from pathlib import Path

import cli
import numpy as np
import turns
from system_evershard import local

import evershard as es
from evershard.binary import find_binary

_BATCH = 1 << 16
_WIDTH = 1024


def options(add: cli.Add) -> None:
    add("--rows", type=cli.count, nargs="+", default=[200_000, 2_000_000])
    add("--dim", type=cli.count, default=64)
    add("--turns", type=cli.count, default=7)


def tables(args: cli.Args) -> None:
    for rows in args.rows:
        with local(1, 4, "memory") as cluster:
            url = f"file://{cluster.dir}/checkpoints"
            cluster.create_table("items", args.dim, es.Adagrad(lr=0.05), es.Normal(std=0.01))
            for seed, name in enumerate(["first", "same", "rewound"]):
                if name == "rewound":
                    cluster.restore(url, "first", tables=["items"])
                _push_all(cluster.table("items"), rows, seed)
                cluster.checkpoint(url, name, base=True)
            cluster.kill_node(1)
            for name in ("same", "rewound"):
                _measure(f"{name}, {rows:,} x {args.dim}", url, name, args.turns)


def layers(args: cli.Args) -> None:
    import torch

    import evershard.torch as est

    for rows in args.rows:
        count = max(1, round(rows * args.dim / _WIDTH**2))
        with local(1, 4, "memory") as cluster:
            url = f"file://{cluster.dir}/checkpoints"
            dense = (torch.nn.Linear(_WIDTH, _WIDTH) for _ in range(count))
            model = torch.nn.Sequential(torch.nn.Embedding(8, _WIDTH), *dense)
            with est.Run(cluster, "run", model, es.SGD(lr=0.01), local=torch.optim.Adam) as run:
                for name in ("first", "layers"):
                    for ids in run.batches([torch.arange(8)]):
                        run.model(ids).square().mean().backward()
                        run.optimizer.step()
                        run.optimizer.zero_grad()
                    cluster.checkpoint(url, name, base=True)
            cluster.kill_node(1)
            _measure(f"layers, {count} x {_WIDTH} x {_WIDTH}", url, "layers", args.turns)


def _push_all(table: es.Table, rows: int, seed: int) -> None:
    gradients = np.random.default_rng(seed).standard_normal((_BATCH, table.dim), np.float32)
    for first in range(0, rows, _BATCH):
        ids = np.arange(first, min(first + _BATCH, rows))
        table.push(ids, gradients[: len(ids)])


def _measure(title: str, url: str, second: str, count: int) -> None:
    program = str(Path(find_binary()).with_name("evershardctl"))
    command = [program, "checkpoint", "diff", "first", second, f"--from={url}"]
    sides = [[*command, "--read-only"], [*command, f"--html={url.removeprefix('file://')}.html"]]
    # These runs also fill the page cache.
    peaks = [_peak_bytes(side) / 2**20 for side in sides]
    reading, comparing = turns.alternate(_seconds, sides, count)
    print(
        f"{title:<28} reading {statistics.median(reading):.2f} s, {peaks[0]:.0f} MiB; "
        f"report {statistics.median(comparing):.2f} s, {peaks[1]:.0f} MiB; ratio {turns.ratio(comparing, reading)}"
    )


def _seconds(command: list[str]) -> float:
    began = time.perf_counter()
    subprocess.run(command, check=True, stdout=subprocess.DEVNULL)
    return time.perf_counter() - began


def _peak_bytes(command: list[str]) -> int:
    """It polls, because the peak that `wait4` reports includes this process's memory."""
    peak = 0
    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as process:
        while process.poll() is None:
            with contextlib.suppress(OSError):
                if found := re.search(r"VmHWM:\s*(\d+)", Path(f"/proc/{process.pid}/status").read_text()):
                    peak = int(found[1]) << 10
            time.sleep(0.002)
    return peak


CASES = {"tables": tables, "layers": layers}
