"""One training of the demo's model on a cluster that others break: `make soak` has it run again and again.

The workers go in step (BSP) and begin with the same seeds each time. So whatever happens to the servers meanwhile, the
model must end with the bits of one that was left alone, and no acknowledged push may be lost or doubled.

The cluster is that of ``EVERSHARD_ENDPOINTS``, as `evershard-chaos run --train` sets it. `--reference` trains on a server
of its own, which nobody breaks, and writes down the bits. The last line on stdout is the result. Tables and job go when
all was well; when something was not, they stay to be looked at, and the exit code is 1.

Not here: the training (training.py, worker.py), what breaks servers (tools/chaos).
"""

from __future__ import annotations

import argparse
import contextlib
import os
import pathlib
import sys
import tempfile
import time

import torch

import evershard as es

from evershard.demo import data, worker
from evershard.demo.training import Training

WORKERS, SHARDS, BATCH = 4, 8, 128


def main() -> int:
    """Trains once; gives the exit code."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument(
        "--bits",
        type=pathlib.Path,
        required=True,
        metavar="FILE",
        help="says with which bits the model must end; the first training writes it",
    )
    parser.add_argument("--reference", action="store_true", help="train on a server of its own, and write FILE anew")
    parser.add_argument("--epochs", type=int, default=6)
    options = parser.parse_args()
    endpoints = os.environ.get("EVERSHARD_ENDPOINTS")
    if not options.reference and not endpoints:
        parser.error("set EVERSHARD_ENDPOINTS to the cluster's addresses, or pass --reference")

    torch.set_num_threads(1)
    data.ensure_wheel()
    if not options.reference:
        return train(endpoints, options)
    options.bits.unlink(missing_ok=True)
    # One server and memory durability: neither replicas nor disks change a bit.
    with es.local(1, SHARDS, durability="memory") as cluster:
        return train(",".join(cluster.endpoints), options)


def train(endpoints: str, options: argparse.Namespace) -> int:
    """One training under a name of its own, and what came of it."""
    name = f"soak-{time.time_ns()}"
    with tempfile.TemporaryDirectory(prefix="evershard-soak-") as scratch:
        training = Training(name, endpoints, WORKERS, options.epochs, BATCH, 0, pathlib.Path(scratch))
        training.complete()
        if training.failure:
            return fail(name, [training.failure])
        audit, figures = training.audit(), training.summary()
    bits = f"{options.epochs} epochs: {training.bits()}\n"
    training.close()
    expected = options.bits.read_text() if options.bits.exists() else None

    problems = [f"an audit push has no known outcome: {error}" for error in audit["errors"]]
    if audit["lost_units"]:
        problems.append(f"{audit['lost_units']} units of acknowledged pushes are lost ({audit['lost_rows']} rows)")
    if audit["doubled_units"]:
        problems.append(f"{audit['doubled_units']} units were applied twice ({audit['doubled_rows']} rows)")
    if expected not in (None, bits):
        what = f"{bits.strip()}; {options.bits} has {expected.strip()}"
        problems.append(f"the model differs from that of the undisturbed run: {what}")
    if problems:
        return fail(name, problems)
    if expected is None:
        options.bits.parent.mkdir(parents=True, exist_ok=True)
        options.bits.write_text(bits)
    forget(name, endpoints)
    gaps = [training.gap(rank, training.began, training.ended) or 0.0 for rank in range(WORKERS)]
    same = f"its bits are in {options.bits}" if expected is None else "same bits as undisturbed"
    print(
        f"{figures['steps']} steps, {figures['seconds']:.0f} s, AUC {figures['auc']:.4f}, "
        f"longest gap {max(gaps):.1f} s, {same}",
        flush=True,
    )
    return 0


def fail(name: str, problems: list[str]) -> int:
    """Says what is wrong; gives the exit code."""
    for problem in problems:
        print(f"soak: {name}: {problem}", file=sys.stderr, flush=True)
    return 1


def forget(name: str, endpoints: str) -> None:
    """Drops the job and the tables of a training, so that those of hours do not pile up."""
    with es.connect(endpoints, timeout=worker.TIMEOUT_S, connect_timeout=worker.TIMEOUT_S) as cluster:
        # It is gone when the answer to an earlier try was lost.
        with contextlib.suppress(es.UnknownJob):
            cluster.remove_job(name)
        for table in cluster.tables():
            if table.startswith(f"{name}."):
                cluster.drop_table(table)


if __name__ == "__main__":
    sys.exit(main())
