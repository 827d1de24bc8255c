"""Counts what a run adds to a step between commits, on the simulated device.

The script has no operators of its own: its model only looks up predicted ids, and gets constant gradients. It also runs
on release 0.10.0, in which each step is a commit.
"""

import contextlib
import importlib.util
import statistics
import tempfile
import time
from collections.abc import Iterator, Sequence
from typing import NamedTuple
from unittest import mock

import simulated
import torch
from simulated import DEVICE
from torch import nn

import evershard as es
import evershard.torch as est

#: These steps learn the prediction, commit, and read the script's values thoroughly.
WARM_UP = 5


class Counts(NamedTuple):
    """Of one step, from the start of its batch to that of the next."""

    bytes_to_host: int
    bytes_to_device: int
    #: Of all threads.
    waits: int
    #: The operators that compute or copy on the device.
    kernels: int
    #: Of the training thread and the backward pass, without the time inside the device's operators.
    cpu_ms: float
    #: Of all threads, without the same time.
    process_ms: float
    #: The elapsed time, without the same time. It includes the waits for rows, and for the GIL.
    wall_ms: float
    #: The outermost calls of PyTorch's operators on that thread that reach the device, including views.
    operators: int
    #: The other ones. ``ids.numpy()`` counts as four.
    host_operators: int


class Lookups(nn.Module):
    """The `layers` get no gradient, but are part of the local state."""

    def __init__(self, rows: Sequence[int], dim: int, layers: Sequence[torch.Size]) -> None:
        super().__init__()
        self.tables = nn.ModuleList(nn.Embedding(count, dim, device="meta") for count in rows)
        self.layers = nn.ParameterList(torch.rand(shape) for shape in layers)

    def forward(self, ids: list[torch.Tensor]) -> list[torch.Tensor]:
        return [table(own) for table, own in zip(self.tables, ids)]


def count_step(
    cluster: es.Cluster,
    name: str,
    rows: Sequence[int],
    dim: int,
    batches: Sequence[list[torch.Tensor]],
    layers: Sequence[torch.Size] = (torch.Size([4]),),
    **options: object,
) -> Counts:
    """The medians after `WARM_UP` steps. The last but one is profiled instead, for `Counts.operators`.

    Args:
        rows: of each table.
        batches: each has the ids of every table, in the same shapes. Repeat a batch to keep all rows resident.
        options: for `est.Run`.
    """
    gradients = [torch.randn(*ids.shape, dim).to(DEVICE) for ids in batches[0]]
    profile = torch.profiler.profile(activities=[torch.profiler.ProfilerActivity.CPU])
    totals = []
    rule = es.Adagrad(lr=0.01, rowwise=True)
    with (
        _without_commits(),
        torch.autograd.set_multithreading_enabled(False),
        tempfile.TemporaryDirectory() as directory,
        est.Run(
            cluster, name, Lookups(rows, dim, layers), rule, local=_local, device=DEVICE, directory=directory, **options
        ) as run,
    ):
        for number, ids in enumerate(run.batches(batches)):
            if number == len(batches) - 1:
                profile.stop()
            else:
                totals.append(_totals())
            if number == len(batches) - 2:
                profile.start()
            torch.autograd.backward(run.model(ids), gradients)
            run.optimizer.step()
            run.optimizer.zero_grad()
    steps = [[new - old for old, new in zip(*pair)] for pair in zip(totals[WARM_UP:], totals[WARM_UP + 1 :])]
    medians = [statistics.median_low(column) for column in zip(*steps)]
    reach = [_reaches_device(event) for event in profile.events() if _is_outermost_operator(event)]
    return Counts(*medians, reach.count(True), reach.count(False))


def _local(parameters: list[nn.Parameter]) -> torch.optim.Optimizer:
    return torch.optim.SGD(parameters, lr=0.1)


def _totals() -> tuple[float, ...]:
    volume = simulated.volume
    seconds = [clock() - simulated.device_seconds() for clock in (time.thread_time, time.process_time, time.monotonic)]
    counts = volume["down"], volume["up"], simulated.traffic["waits"], simulated.kernels.total()
    return *counts, *(1e3 * one for one in seconds)


def _is_outermost_operator(event: object) -> bool:
    outer = event.cpu_parent
    while outer is not None and not outer.name.startswith("aten::"):
        outer = outer.cpu_parent
    return outer is None and event.name.startswith("aten::")


def _reaches_device(event: object) -> bool:
    return event.name == simulated.NAME or any(map(_reaches_device, event.cpu_children))


@contextlib.contextmanager
def _without_commits() -> Iterator[None]:
    """Only the first step and the end of the loop then commit."""
    with contextlib.ExitStack() as stack:
        if importlib.util.find_spec("evershard._step.spans") is not None:
            for method in ("is_due", "is_overdue"):
                stack.enter_context(mock.patch(f"evershard._step.spans.Spans.{method}", lambda *_: False))
        yield
