"""One training process of the demo: a worker of a job that trains its share of the ratings.

It trains with `est.Run`. With `--ddp` it is a DDP rank with local dense layers and resident rows, and needs torchrun's
variables. Otherwise it is an independent worker, whose dense layers are on the servers too, which works with any staleness.

It writes JSON lines to stdout: `ready`, also after a restart; `joined`, with the step at which it starts; progress about four times a second
(each step's loss, rows, and the moment each pull and step was acknowledged); and `done`. It begins at the first line on stdin,
trains its epochs, and goes on until a second line (or the end of stdin) tells it that all kills are over; or it trains as
many steps as it is told.

Not here: starting processes, the audit, kills, verdicts.
"""

from __future__ import annotations

import argparse
import functools
import itertools
import json
import os
import pathlib
import sys
import threading
import time

import numpy as np
import torch
import torch.distributed as dist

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

    def __init__(self, rank: int, pace: float):
        self.rank = rank
        self._pace = pace
        self._clock = 0
        self._began: float | None = None
        self._acks: list[float] = []
        self._losses: list[float] = []
        self._rows, self._due = 0, 0.0

    def acknowledged(self) -> None:
        """A pull or push of the training was answered, now."""
        self._acks.append(round(time.monotonic(), 5))

    def step(self, clock: int, loss: float, rows: int) -> None:
        """The step that follows `clock` was trained. This pauses if the steps are faster than the pace."""
        if self._began is None:
            self._began = time.monotonic() - clock * self._pace
            emit(kind="joined", rank=self.rank, clock=clock)
        self._losses.append(loss)
        self._clock, self._rows = clock + 1, self._rows + rows
        if time.monotonic() >= self._due:
            self.flush()
        if (ahead := self._began + self._clock * self._pace - time.monotonic()) > 0:
            time.sleep(ahead)
            self.acknowledged()  # Keeps the pause out of the next gap.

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


def await_start(rank: int) -> threading.Event:
    """Reports `ready`, and waits for the first line on stdin. The second one sets the event."""
    emit(kind="ready", rank=rank, pid=os.getpid())
    if not sys.stdin.readline():
        sys.exit()
    released = threading.Event()
    threading.Thread(target=lambda: (sys.stdin.readline(), released.set()), daemon=True).start()
    return released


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
    parser.add_argument("--sums", default="f32", help="how the servers log a step's sums")
    parser.add_argument("--row-dtype", help="store this type, with row-wise Adagrad")
    parser.add_argument("--seed", type=int, default=model.SEED)
    parser.add_argument("--ddp", type=pathlib.Path, metavar="DIR", help="be a DDP rank; all ranks share this directory")
    parser.add_argument("--state", type=pathlib.Path, metavar="DIR", help="for the copies of the local state")
    parser.add_argument("--restarts", action="store_true", help="with --ddp: restart all ranks in place after a kill")
    options = parser.parse_args()

    torch.set_num_threads(1)
    torch.manual_seed(1000 * options.seed + options.rank)

    ratings, _ = data.load()
    cluster = es.connect(options.endpoints, timeout=TIMEOUT_S, connect_timeout=TIMEOUT_S)
    tables = model.create_tables(cluster, options.prefix, options.encoding, options.seed, options.row_dtype)
    net = model.Recommender(tables, options.prefix, options.encoding, options.seed, local=bool(options.ddp))
    if options.restarts:
        est.restart_here(cluster, options.prefix)
    reporter = Reporter(options.rank, options.pace)
    steps = train(net, cluster, ratings, reporter, options)
    reporter.flush()
    if options.ddp:
        dist.barrier()
        dist.destroy_process_group()
    emit(kind="done", rank=options.rank, steps=steps, client=cluster.stats())
    cluster.close()


def train(
    net: model.Recommender,
    cluster: es.Cluster,
    ratings: data.Ratings,
    reporter: Reporter,
    options: argparse.Namespace,
) -> int:
    """Continues where the job is. Returns the rank's steps, including those before a restart."""
    in_epoch = len(ratings) // options.batch
    # DDP's ranks need the same number of batches.
    per_epoch = in_epoch // options.workers if options.ddp else len(range(options.rank, in_epoch, options.workers))
    epochs = itertools.count() if per_epoch else ()
    shares = functools.partial(batches, len(ratings), options.batch, options.rank, options.workers, seed=options.seed)
    loader = (ratings.take(at) for epoch in epochs for at in itertools.islice(shares(epoch), per_epoch))

    def is_over(steps: int) -> bool:
        if options.steps is not None:
            return steps >= options.steps
        if steps < options.epochs * per_epoch:
            return False
        if not options.ddp:
            return released.is_set()
        is_released = torch.tensor([int(released.is_set())])
        dist.all_reduce(is_released)  # All ranks must stop at the same step.
        return bool(is_released)

    settings = {"staleness": options.staleness, "aggregate": "sum" if options.staleness == 0 else None, "lease": LEASE_S}
    settings["sums"] = options.sums
    if options.ddp:
        settings.update(local=functools.partial(torch.optim.Adagrad, lr=model.DENSE_LR))
    else:
        settings.update(distributed=False, rank=options.rank, workers=options.workers)
    publishes = options.ddp and options.rank == 0
    with est.Run(cluster, options.prefix, net, directory=options.state or options.ddp, **settings) as run:
        if not options.ddp:  # It would make each step on resident rows a commit.
            run.after_step(reporter.acknowledged)
        released = await_start(run.rank)
        ddp = run.model if options.ddp else None
        for batch in run.batches(loader, inputs=model.inputs_of, read_ahead=True):
            if is_over(run.step):
                break
            reporter.step(run.step, *model.train_step(net, batch, run.optimizer.step, reporter.acknowledged, ddp))
            run.optimizer.zero_grad()
            if publishes and run.step % PUBLISH_EVERY_STEPS == 0:
                publish(net.layers, options.ddp / LAYERS)
    if publishes:
        publish(net.layers, options.ddp / LAYERS)
    return run.step


if __name__ == "__main__":
    main()
