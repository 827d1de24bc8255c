"""The steps of `est.Run` for `make bench-network`. Only these need PyTorch."""

from __future__ import annotations

import time

import numpy as np
import torch

import evershard as es
import evershard.torch as est

ROWS, WARM_UP, STEPS_MIN = 100_000, 3, 10
#: The caller's samples, and the inputs of its other steps. A run would otherwise store them with each commit.
NOT_OF_THE_RUN = ["steps", "rtts", "times", "ids", "gradients"]


def start(cluster: es.Cluster, name: str, dim: int, overlap: bool | None) -> est.Run:
    torch.set_num_threads(1)
    model = torch.nn.Embedding(ROWS, dim)
    return est.Run(cluster, name, model, es.Adagrad(lr=0.1), overlap=overlap, harmless=NOT_OF_THE_RUN)


def measure(run: est.Run, batch: int, compute_ms: float, seconds: float) -> tuple[list[float], int]:
    """The milliseconds of each step outside its sleep, and the calls of `wait_for_commit` in those steps."""
    count = max(STEPS_MIN, round(1e3 * seconds / compute_ms))
    batches = torch.randint(ROWS, (WARM_UP + count + 1, batch))
    # Each batch needs the result of the step before.
    batches[:, ::2] = batches[0, ::2].clone()
    starts, waits, slept = [], [], 0.0
    for ids in run.batches(list(batches)):
        starts.append(time.perf_counter() - slept)
        waits.append(est.timings().get("wait_for_commit", {}).get("calls", 0))
        loss = run.model(ids).square().mean()
        before = time.perf_counter()
        time.sleep(compute_ms / 1e3)
        slept += time.perf_counter() - before
        loss.backward()
        run.optimizer.step()
        run.optimizer.zero_grad()
    return list(1e3 * np.diff(starts[WARM_UP:])), int(waits[-1] - waits[WARM_UP])
