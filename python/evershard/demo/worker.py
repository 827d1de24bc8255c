"""One training process of the demo: a worker of a job that trains its share of the ratings.

With `--ddp` it is a DDP rank with local dense layers, which `est.resume` brings back after a restart. Otherwise the dense
layers are on the servers too, which works with any staleness.

It writes JSON lines to stdout: `ready`; `joined`, with the step at which it starts; progress about four times a second
(each step's loss, rows, and the moment each pull and step was acknowledged); and `done`. It begins at the first line on stdin,
trains its epochs, and goes on until a second line (or the end of stdin) tells it that all kills are over; or it trains as
many steps as it is told.

Not here: starting processes, the audit, kills, verdicts.
"""

from __future__ import annotations

import argparse
import datetime
import itertools
import json
import pathlib
import sys
import threading
import time

import numpy as np
import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

import evershard as es
import evershard.torch as est

from evershard.demo import data, model

REPORT_S = 0.25
TIMEOUT_S = 60.0
#: Longer than any trouble that operations live through: a worker taken for dead would be missing in the sums of the others.
LEASE_S = 120.0
#: The file in the directory of `--ddp` to which rank 0 publishes its dense layers.
LAYERS = "layers.pt"
PUBLISH_EVERY_STEPS = 20


class Reporter:
    """Collects what happened since the last line, and writes the next one when it is due."""

    def __init__(self, rank: int, clock: int):
        self.rank = rank
        self._clock = clock
        self._acks: list[float] = []
        self._losses: list[float] = []
        self._rows, self._due = 0, 0.0

    def acknowledged(self) -> None:
        """A pull or push of the training was answered, now."""
        self._acks.append(round(time.monotonic(), 5))

    def step(self, loss: float, rows: int) -> None:
        """A training step ended."""
        self._losses.append(loss)
        self._rows += rows
        self._clock += 1
        if time.monotonic() >= self._due:
            self.flush()

    def flush(self) -> None:
        """Writes the line now."""
        acks, self._acks = self._acks, []
        if self._losses:
            emit(
                kind="progress",
                rank=self.rank,
                at=round(time.monotonic(), 4),
                losses=self._losses,
                rows=self._rows,
                clock=self._clock,
                acks=acks,
            )
        self._losses, self._rows = [], 0
        self._due = time.monotonic() + REPORT_S


def emit(**fields) -> None:
    """One JSON line to whoever started this process."""
    sys.stdout.write(json.dumps(fields) + "\n")
    sys.stdout.flush()


def batches(size: int, batch: int, rank: int, workers: int, epoch: int, seed: int = model.SEED):
    """Positions of this rank's batches in one epoch: all ranks together see every rating once."""
    order = np.random.default_rng([seed, epoch]).permutation(size)
    for number, at in enumerate(range(0, size - batch + 1, batch)):
        if number % workers == rank:
            yield order[at : at + batch]


def publish(layers: torch.nn.Module, path: pathlib.Path) -> None:
    """Saves a copy of the local layers for evaluation. Restarted ranks do not read it."""
    partial = path.with_suffix(".partial")
    torch.save(layers.state_dict(), partial)
    partial.replace(path)


def wrap(net: model.Recommender, options: argparse.Namespace) -> DistributedDataParallel:
    """Waits for the other ranks of this attempt."""
    store = (options.ddp / f"rendezvous-{options.attempt}").as_uri()
    dist.init_process_group("gloo", store, datetime.timedelta(seconds=2 * LEASE_S), options.workers, options.rank)
    return DistributedDataParallel(net)


def main() -> None:
    """Trains until the epochs are done and the orchestrator agrees."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--endpoints", required=True)
    parser.add_argument("--prefix", required=True)
    parser.add_argument("--rank", type=int, required=True)
    parser.add_argument("--workers", type=int, required=True)
    parser.add_argument("--epochs", type=int, required=True)
    parser.add_argument("--batch", type=int, required=True)
    parser.add_argument("--staleness", type=int, help="steps that a worker may be ahead of others (default: any number)")
    parser.add_argument("--steps", type=int, help="train this many, in place of whole epochs")
    parser.add_argument("--pace", type=float, default=0.0, help="least average seconds per step")
    parser.add_argument("--encoding", default="f32", help="how gradients travel")
    parser.add_argument("--row-dtype", help="store this type, with row-wise Adagrad")
    parser.add_argument("--seed", type=int, default=model.SEED)
    parser.add_argument("--ddp", type=pathlib.Path, metavar="DIR", help="be a DDP rank; all ranks share this directory")
    parser.add_argument("--attempt", type=int, default=0, help="how often the ranks were restarted")
    options = parser.parse_args()

    torch.set_num_threads(1)
    torch.manual_seed(1000 * options.seed + options.rank)

    ratings, _ = data.load()
    cluster = es.connect(options.endpoints, timeout=TIMEOUT_S, connect_timeout=TIMEOUT_S)
    tables = model.create_tables(cluster, options.prefix, options.encoding, options.seed, options.row_dtype)
    net = model.Recommender(tables, options.prefix, options.encoding, options.seed, local=bool(options.ddp))
    ddp = wrap(net, options) if options.ddp else None
    local = torch.optim.Adagrad(net.layers.parameters(), lr=model.DENSE_LR) if options.ddp else None
    emit(kind="ready", rank=options.rank)
    if not sys.stdin.readline():
        return
    released = threading.Event()
    threading.Thread(target=lambda: (sys.stdin.readline(), released.set()), daemon=True).start()

    job = cluster.job(
        options.prefix,
        workers=options.workers,
        staleness=options.staleness,
        aggregate="sum" if options.staleness == 0 else None,
        lease=LEASE_S,
    )
    with job.worker(options.rank) as member:
        steps = train(net, ddp, local, member, ratings, released, options)
    if options.ddp:
        dist.barrier()
        dist.destroy_process_group()
    emit(kind="done", rank=options.rank, steps=steps, client=cluster.stats())
    cluster.close()


def train(
    net: model.Recommender,
    ddp: DistributedDataParallel | None,
    local: torch.optim.Optimizer | None,
    member: es.Worker,
    ratings: data.Ratings,
    released: threading.Event,
    options: argparse.Namespace,
) -> int:
    """Trains from the job's clock on. Returns the rank's steps, including those before a restart."""
    optimizer = per_epoch = None
    epoch = skipped = steps = 0
    if ddp is not None:
        optimizer = est.Optimizer(ddp, member, local=local, distributed="sharded")
        steps = est.resume(member, ddp, optimizer, directory=options.ddp)
        # All ranks need the same number of batches.
        per_epoch = len(ratings) // options.batch // options.workers
        epoch, skipped = divmod(steps, per_epoch)
    else:
        net.group.worker = member
    emit(kind="joined", rank=options.rank, clock=steps)
    reporter = Reporter(options.rank, steps)
    publishes = ddp is not None and options.rank == 0

    def is_over() -> bool:
        if options.steps is not None:
            return steps >= options.steps
        if epoch < options.epochs:
            return False
        is_released = torch.tensor([int(released.is_set())])
        if ddp is not None:
            dist.all_reduce(is_released)  # All ranks must stop at the same step.
        return bool(is_released)

    def end_step() -> None:
        if optimizer is not None:
            optimizer.step()
            optimizer.zero_grad()
        member.tick(b"%d" % (steps + 1))

    began = None
    while not is_over():
        shares = batches(len(ratings), options.batch, options.rank, options.workers, epoch, options.seed)
        loader = map(ratings.take, itertools.islice(shares, skipped, per_epoch))
        for batch in est.pipeline(net, loader, inputs=model.inputs_of, read_ahead=True):
            if ddp is not None:
                # A repeated step drops the same units.
                torch.default_generator.manual_seed(1_000_003 * options.seed + steps * options.workers + options.rank)
            reporter.step(*model.train_step(net, batch, end_step, reporter.acknowledged, ddp))
            steps += 1
            if publishes and steps % PUBLISH_EVERY_STEPS == 0:
                publish(net.layers, options.ddp / LAYERS)
            began = began or time.monotonic()
            if (ahead := began + steps * options.pace - time.monotonic()) > 0:
                time.sleep(ahead)
                reporter.acknowledged()  # Keeps the pause out of the next gap.
            if is_over():
                break
        epoch, skipped = epoch + 1, 0
    if publishes:
        publish(net.layers, options.ddp / LAYERS)
    reporter.flush()
    return steps


if __name__ == "__main__":
    main()
