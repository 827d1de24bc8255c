"""CPU time and memory of `evershardctl table import` for text files, beside those of another build."""

from __future__ import annotations

import os
import subprocess
import tempfile
from pathlib import Path

import cli
import numpy as np
import report

import evershard as es
from evershard import ctl

DIM = 32
#: The header, a row and the separator of its values, and the flags.
FORMATS = {
    "CSV": ("id," + ",".join(f"d{at}" for at in range(DIM)) + "\n", "{},{}\n", ",", []),
    "word vectors": ("", "word{} {}\n", " ", ["--hash-ids"]),
    "lists in CSV": ("id,vector\n", '{},"[{}]"\n', ", ", []),
}


def options(add: cli.Add) -> None:
    add("--rows", type=cli.count, default=1_000_000)
    add("--baseline", metavar="EVERSHARDCTL", help="the program to compare with")


def measure(cluster: es.Cluster, program: str, rows: int, *arguments: str) -> tuple[float, float]:
    """The CPU seconds and peak MiB of one import."""
    command = [program, "--endpoints", cluster.endpoints[0], "--output=json", "table", "import", *arguments]
    with subprocess.Popen([*command, "--table=t", "--optimizer=sgd"], stdout=subprocess.DEVNULL) as process:
        _, status, usage = os.wait4(process.pid, 0)
    if status or (cluster.table("t").size(), cluster.table("t").dim) != (rows, DIM):
        raise RuntimeError(f"{program} did not import the table")
    cluster.drop_table("t")
    return usage.ru_utime + usage.ru_stime, usage.ru_maxrss / 1024


def run(args: cli.Args) -> None:
    vectors = np.random.default_rng(0).standard_normal((10_007, DIM), np.float32)
    lines = []
    with es.local(1, durability="memory") as cluster, tempfile.TemporaryDirectory() as directory:
        path = Path(directory, "vectors.txt")
        for name, (header, row, separator, flags) in FORMATS.items():
            texts = [separator.join(map(str, vector)) for vector in vectors]
            with path.open("w") as file:
                file.write(header)
                file.writelines(row.format(key, texts[key % len(texts)]) for key in range(args.rows))
            seconds, memory = measure(cluster, str(ctl._program()), args.rows, str(path), *flags)
            other = measure(cluster, args.baseline, args.rows, str(path), *flags)[0] if args.baseline else np.nan
            lines.append([name, f"{seconds:.1f}", f"{memory:.0f}", f"{other:.1f}", f"{other / seconds:.2f}"])
    print(report.table(["format", "CPU s", "MiB", "baseline CPU s", "speed over the baseline's"], lines))
