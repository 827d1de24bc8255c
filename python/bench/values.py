"""What a script's large values add to resident training: `make bench-values`.

Each turn trains a small model in new processes, whose steps sleep in place of a device's work. One has no large value,
one changes eight random entries of a large dict in each step, and one has an array and a list of texts that never
change. The times run from the start of the loop until its last commit. On a busy machine, the training thread's
CPU time between the batches varies less. The values are compared there, and once before the first batch.
"""

from __future__ import annotations

import multiprocessing
import random
import statistics
import time
import uuid
from concurrent.futures import ProcessPoolExecutor
from typing import NamedTuple

import cli
import numpy as np
import report
import system_evershard as system
import torch
import turns
from torch import nn

import evershard as es
import evershard.torch as est
from evershard._local_state import pages

SIDES = ("no large value", "changing dict", "constant data")
ROWS = 128


class Figures(NamedTuple):
    seconds: float
    #: Of all threads of the trainer.
    cpu_seconds: float
    #: Of the training thread, before the first batch and between the others.
    start_seconds: float
    between_seconds: float


def measure(endpoints: list[str], side: str, args: cli.Args) -> Figures:
    torch.set_num_threads(1)
    if args.no_guards:
        pages.of_process = lambda: None
    model = nn.Sequential(nn.Embedding(ROWS, 16), nn.Linear(16, 1))
    dice = random.Random(0)
    counts = dict.fromkeys(range(args.entries if side == "changing dict" else 8), 0)
    samples = np.ones(args.array_mib << 17 if side == "constant data" else 1)
    texts = [f"sample {at}" for at in range(args.entries if side == "constant data" else 1)]
    name = uuid.uuid4().hex
    with es.connect(endpoints) as cluster:
        with est.Run(cluster, name, model, es.SGD(lr=0.01), local=torch.optim.Adam, harmless=["gaps", "left"]) as run:
            began, cpu_began = time.monotonic(), time.process_time()
            gaps, left = [], time.thread_time()
            for step in run.batches(range(round(1000 * args.seconds / args.step_ms))):
                gaps.append(time.thread_time() - left)
                weight = samples[step % len(samples)] / len(texts[step % len(texts)])
                (weight * model(torch.arange(8) + step % 100).square().mean()).backward()
                time.sleep(args.step_ms / 1000)
                run.optimizer.step()
                run.optimizer.zero_grad()
                for _ in range(8):
                    counts[dice.randrange(len(counts))] += 1
                left = time.thread_time()
            between = sum(gaps[1:]) + time.thread_time() - left
            figures = Figures(time.monotonic() - began, time.process_time() - cpu_began, gaps[0], between)
        cluster.remove_job(name)
    return figures


def options(add: cli.Add) -> None:
    add("--entries", type=cli.count, default=1_000_000, help="of the dict, and of the list of texts")
    add("--array-mib", type=cli.count, default=4096)
    add("--step-ms", type=cli.positive, default=20.0, help="how long each step sleeps")
    add("--seconds", type=cli.positive, default=60.0, help="how long the steps of one process sleep in all")
    add("--turns", type=cli.count, default=3, help="how often each process runs")
    add("--no-guards", action="store_true", help="as where the kernel does not report written pages")


def run(args: cli.Args) -> None:
    def in_process(side: str) -> Figures:
        with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
            return pool.submit(measure, list(cluster.endpoints), side, args).result()

    with system.local(1) as cluster:
        found = turns.alternate(in_process, SIDES, args.turns)
    rows = []
    for side, some in zip(SIDES, found):
        medians = (f"{statistics.median(column):.2f}" for column in zip(*some))
        bare = [one.seconds for one in found[0]]
        # As if the steps only slept, and only the added CPU time between them delayed them.
        by_cpu = (args.seconds + one.between_seconds - other.between_seconds for one, other in zip(some, found[0]))
        ratios = (turns.ratio((one.seconds for one in some), bare), turns.ratio(by_cpu, [args.seconds] * args.turns))
        rows.append([side, *medians, *ratios])
    heads = ["", "s", "CPU s", "CPU s before", "CPU s between", "time over the first", "the same by CPU between"]
    print(report.table(heads, rows))
