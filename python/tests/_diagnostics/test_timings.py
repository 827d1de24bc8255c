"""`est.timings()` accounts for a step, and names the habits that wait for a commit."""

import collections
import signal
import statistics
import time
from pathlib import Path

import pytest
import torch
from test_run import team  # noqa: F401
from test_torch_overlap import patient  # noqa: F401
from torch import nn

import evershard as es
import evershard.torch as est
from evershard import timing
from evershard._torch.compat import patches
from evershard._torch.grad import empty_steps

PACKAGE = str(Path(es.__file__).parent)
#: The package wraps PyTorch's backward pass, clipping and schedulers, which a plain program would run too.
USERS = (__file__, torch.autograd.__file__, nn.utils.clip_grad.__file__, torch.optim.lr_scheduler.__file__)
KNOWN = (PACKAGE, *USERS)
HABITS = ("wait_for_after_step", "wait_for_cluster_use", "set_options")


class Model(nn.Module):
    def __init__(self, tables=12):
        super().__init__()
        self.tables = nn.ModuleList(nn.Embedding(50, 4) for _ in range(tables))
        self.top = nn.Linear(4, 1)

    def forward(self, ids):
        return self.top(sum(table(ids[:, at]) for at, table in enumerate(self.tables))).square().mean()


class Local(torch.optim.Adam):
    """Its frames tell `Sampler` that this time is the user's."""

    def step(self):
        super().step()

    def zero_grad(self):
        super().zero_grad()


def is_known(code):
    """PyTorch's wrapper of the local optimizer's `step` is the user's, although the package calls it."""
    return code is Local.step.__code__ or (code.co_name != "_sample" and code.co_filename.startswith(KNOWN))


class Sampler:
    """Adds up the time in which the package's frames are above the user's, from a timer's signals."""

    def __init__(self):
        self.seconds, self._last = 0.0, time.perf_counter()
        self.outside_spans = collections.Counter()

    def __enter__(self):
        self._handler = signal.signal(signal.SIGALRM, self._sample)
        signal.setitimer(signal.ITIMER_REAL, 2e-4, 2e-4)

    def __exit__(self, *error):
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, self._handler)

    def _sample(self, number, frame):
        # A native call delays the handler until it returns or calls back. The handler can also interrupt itself.
        if frame.f_lineno == frame.f_code.co_firstlineno:
            frame = frame.f_back
        while frame and not is_known(frame.f_code):
            frame = frame.f_back
        now = time.perf_counter()
        before, self._last = self._last, now
        if frame is not None and frame.f_code.co_filename.startswith(PACKAGE):
            self.seconds += now - before
            if timing._thread.name is None:
                self.outside_spans[frame.f_code.co_name, frame.f_lineno] += now - before


def validate():
    time.sleep(0.02)


def train(run, steps, habit=lambda: None):
    for ids in run.batches([torch.randint(50, (16, 12)) for _ in range(steps)]):
        run.model(ids).backward()
        nn.utils.clip_grad_norm_(run.model.parameters(), 1e-3)
        run.optimizer.step()
        run.optimizer.zero_grad()
        habit()


@pytest.mark.parametrize(("overlap", "is_scheduled"), [(False, False), (True, False), (True, True)])
def test_the_parts_add_up_to_the_time_in_the_package(team, name, tmp_path, overlap, is_scheduled):  # noqa: F811
    def end_step():
        shares.append(sum(one["seconds"] for one in est.timings(reset=True).values()) / sampler.seconds)
        sampler.seconds = 0.0
        if is_scheduled:
            scheduler.step()

    # Any loop over leased data installs this wrapper for the rest of the process.
    patches.wrap("backward", empty_steps._backward)
    sampler, shares = Sampler(), []
    with est.Run(team, name, Model(), es.SGD(lr=1e-3), local=Local, overlap=overlap, directory=tmp_path) as run:
        scheduler = torch.optim.lr_scheduler.ExponentialLR(run.optimizer, 0.99) if is_scheduled else None
        run.after_step(validate, every=1 if is_scheduled else 100)
        with sampler:
            train(run, 10 if is_scheduled else 30, end_step)
    assert 0.9 <= statistics.median(shares[3:]) <= 1.1, sampler.outside_spans.most_common(8)


@pytest.mark.parametrize("habit", [None, *HABITS])
def test_each_habit_that_waits_for_a_commit_is_named(team, name, tmp_path, patient, habit):  # noqa: F811
    def in_loop():
        if habit == "wait_for_cluster_use":
            team.tables()
        if habit == "set_options":
            run.optimizer.table_groups[0]["weight_decay"] += 0.01

    called = []
    with est.Run(team, name, Model(2), es.SGD(lr=0.1), local=Local, overlap=True, directory=tmp_path) as run:
        if habit == "wait_for_after_step":
            run.after_step(lambda: called.append(run.step), every=3)
        for ids in run.batches([torch.randint(50, (16, 2)) for _ in range(7)]):
            in_loop()
            run.model(ids).backward()
            run.optimizer.step()
        waits = {key: one["calls"] for key, one in est.timings().items() if key in HABITS}
    assert waits == {key: calls for key, calls in zip(HABITS, (2, 5, 7)) if key == habit}
    assert called == ([3, 6] if habit == "wait_for_after_step" else [])
