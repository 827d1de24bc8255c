"""Training on leased data and on streams, stepwise or on resident rows, with a table that counts each sample.

As a script, it takes endpoints, a run's name, and JSON with the keywords of `train`. It prints the result as JSON.
"""

import hashlib
import itertools
import json
import os
import signal
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import numpy as np
import torch
from torch import nn
from torch.utils.data import DataLoader

import evershard as es
import evershard.torch as est
from evershard._data.stream import batches
from evershard._step.spans import Spans
from evershard.job import step_of

SAMPLES, BATCH, EPOCHS, RATE = 60, 4, 2, 0.125
#: With the second width, a tick borrows the layers, so only the training thread can commit it.
SMALL, LARGE = 4, 1 << 15
#: The sizes of the partitions, and the options of the dataset.
LAYOUTS = {
    "mixed": ([1, 0, 2, 22, 4, 3, 1, 1, 26], {"shuffle_seed": 1}),
    "aligned": ([4] * 15, {}),
    "empty tail": ([7, 53, 0, 0], {}),
    "dropped tail": ([30, 28], {"drop_last": True}),
    "micro-batches": ([5] * 12, {"micro_batches": 2}),
    "processes": ([5] * 12, {"shuffle_seed": 2}),
}


class Counting(nn.Module):
    def __init__(self, width: int, samples: int, dropout: float):
        super().__init__()
        self.seen = nn.Embedding.from_pretrained(torch.zeros(samples, 1), freeze=False)
        self.user = nn.Embedding(7, 8)
        self.layers = nn.Sequential(nn.Linear(8, width), nn.Dropout(dropout), nn.Linear(width, 1))

    def forward(self, samples: torch.Tensor) -> torch.Tensor:
        return self.seen(samples).sum() + self.layers(self.user(samples % 7)).tanh().square().sum()


def open_run(
    cluster: es.Cluster, name: str, width: int = SMALL, samples: int = SAMPLES, dropout: float = 0.2, **options: object
) -> est.Run:
    torch.manual_seed(0)
    model = Counting(width, samples, dropout)
    options.setdefault("resident", False)
    return est.Run(cluster, name, model, es.SGD(lr=RATE), local=torch.optim.Adam, harmless=["*"], **options)


def learn(run: est.Run, batch: torch.Tensor | list[torch.Tensor]) -> None:
    """It undoes the mean over the ranks, so that a sample always has the same weight."""
    for samples in batch if isinstance(batch, list) else [batch]:
        (run.model(samples) * run.optimizer.worker.job.workers).backward()
    run.optimizer.step()
    run.optimizer.zero_grad()


def result_of(run: est.Run) -> dict[str, object]:
    """`counts` says how often each sample was trained."""
    state = run.materialize().state_dict()
    return {
        "counts": (state["seen.weight"].flatten() / -RATE).tolist(),
        "bits": hashlib.sha256(b"".join(one.numpy().tobytes() for one in state.values())).hexdigest(),
        "steps": run.step,
        "clock": run.optimizer.worker.clock,
    }


def leased(layout: str) -> est.PartitionDataset | DataLoader:
    sizes, options = LAYOUTS[layout]
    ranges = itertools.starmap(range, itertools.pairwise([0, *itertools.accumulate(sizes)]))
    dataset = est.PartitionDataset(None, ranges, BATCH, **options)
    if layout == "processes":
        return DataLoader(dataset, None, num_workers=2, multiprocessing_context="fork")
    return dataset


def append(path: Path, events: range) -> None:
    path.parent.mkdir(exist_ok=True)
    with path.open("a") as file:
        file.write("".join(f"{event}\n" for event in events))


def stream(directory: str | Path, max_wait: float = 60.0) -> es.Stream:
    return es.Stream(es.Files(directory, int), BATCH, max_wait, collate=torch.tensor)


def clock_of(cluster: es.Cluster, name: str) -> int:
    """On the servers."""
    return next(job["workers"][0]["clock"] for job in cluster.jobs() if job["name"] == name)


def offsets_of(cluster: es.Cluster, name: str) -> dict[str, int]:
    return {one["name"]: one["offset"] for job in cluster.jobs() if job["name"] == name for one in job["stream"]}


def bytes_of(events: range) -> int:
    return sum(len(f"{event}\n") for event in events)


def count_trained(run: est.Run) -> int:
    return np.count_nonzero(run.module.seen.table.pull(np.arange(SAMPLES)))


def train(
    cluster: es.Cluster,
    name: str,
    layout: str | None = None,
    events: str | None = None,
    steps: int | None = SAMPLES // BATCH,
    at_top: Callable[[est.Run], object] = lambda run: None,
    at_end: Callable[[est.Run], object] = lambda run: None,
    **options: object,
) -> dict[str, object]:
    """Trains on the partitions of `layout`, or on the stream in the directory `events`.

    A stream ends after so many `steps`, or with None when each sample has been trained.
    """
    with open_run(cluster, name, **options) as run:
        for _ in run.epochs(EPOCHS if layout else 1):
            for batch in run.batches(leased(layout)) if layout else run.batches(stream(events), limit=steps):
                at_top(run)
                learn(run, batch)
                at_end(run)
                if steps is None and count_trained(run) == SAMPLES:
                    break
        return result_of(run)


def _main(endpoints: str, name: str, text: str) -> None:
    """A span has at least `span` steps. At step `kill_at`, the last rank gets SIGKILL.

    In the directory `signs`, a quiet stream notes how many samples are trained, and a file named "due" ends every span.
    """
    options = json.loads(text)
    kill_at = options.pop("kill_at", None)
    span = options.pop("span", 3)
    signs = options.pop("signs", None)
    trained = 0
    Spans.is_due = lambda spans, steps: steps >= span or (signs is not None and Path(signs, "due").exists())
    Spans.is_overdue = lambda spans: False

    def at_top(run: est.Run) -> None:
        if run.step == kill_at and run.rank == run.optimizer.worker.job.workers - 1:
            step_of(run.optimizer.worker).queue.wait()
            os.kill(os.getpid(), signal.SIGKILL)

    def at_end(run: est.Run) -> None:
        nonlocal trained
        trained = count_trained(run)

    def pauses() -> Iterator[float]:
        while True:
            Path(signs, f"quiet-{trained}").touch()
            yield 0.01

    if signs is not None:
        batches._pauses = pauses
    with es.connect(endpoints) as cluster:
        print(json.dumps(train(cluster, name, at_top=at_top, at_end=at_end, **options)))


if __name__ == "__main__":
    _main(*sys.argv[1:])
