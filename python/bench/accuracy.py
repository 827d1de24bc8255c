"""What 16-bit and 8-bit values cost in the demo's test AUC: `make bench-accuracy`.

Each variant trains from the same seeds, in synchronous steps on one server, so only the rounding differs.
"""

from __future__ import annotations

import statistics
import tempfile
from pathlib import Path
from typing import NamedTuple

import cli
import recording
import report
import system_evershard as system
import torch

import evershard as es
from evershard.demo import data
from evershard.demo.training import Training

WORKERS, BATCH = 1, 512


class Variant(NamedTuple):
    baseline: str = "f32"
    encoding: str = "f32"
    sums: str = "f32"
    #: With one, the tables have row-wise Adagrad.
    rows: str | None = None


VARIANTS = {
    "f32": Variant(),
    "bf16 gradients": Variant(encoding="bf16"),
    "int8 gradients": Variant(encoding="int8"),
    "bf16 sums": Variant(sums="bf16"),
    "f32 rows": Variant("f32 rows", rows="f32"),
    "bf16 rows": Variant("f32 rows", rows="bf16"),
}


def test_auc(cluster: es.Cluster, variant: str, seed: int, epochs: int) -> float:
    name = f"{variant.replace(' ', '-')}-{seed}"
    own = VARIANTS[variant]
    with tempfile.TemporaryDirectory() as scratch:
        place = name, ",".join(cluster.endpoints), WORKERS, epochs, BATCH, 0, Path(scratch)
        training = Training(*place, seed=seed, encoding=own.encoding, sums=own.sums, row_dtype=own.rows)
        training.complete()
        if training.failure:
            raise SystemExit(f"{name}: {training.failure}")
        auc = float(training.summary()["auc"])
        training.close()
    return auc


def options(add: cli.Add) -> None:
    add("--epochs", type=cli.count, default=3)
    add("--seeds", type=cli.count, default=3)


def run(args: cli.Args) -> None:
    torch.set_num_threads(1)
    data.ensure_wheel()
    with system.local(1, 1, "memory") as cluster:
        found = {one: [test_auc(cluster, one, seed, args.epochs) for seed in range(args.seeds)] for one in VARIANTS}
    rows = []
    for variant, (baseline, *_) in VARIANTS.items():
        changes = [own - other for own, other in zip(found[variant], found[baseline])]
        recording.add(f"auc {variant}", *found[variant])
        recording.add(f"auc {variant} change", *changes)
        rows.append([variant, f"{statistics.mean(found[variant]):.5f}", f"{statistics.mean(changes):+.5f}"])
    print(report.table(["variant", "mean test AUC", "from its baseline"], rows))
