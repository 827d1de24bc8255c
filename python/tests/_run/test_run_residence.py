"""Which runs train on resident rows by default, and what the admin tool says of them."""

import contextlib
import time

import pytest
import torch
from resident_programs import Net, batches
from teams import eventually
from torch import nn

import evershard as es
import evershard.torch as est
from evershard import ctl
from evershard._step.spans import Spans
from evershard.job import step_of

RULE = es.SGD(lr=0.125)
DATA = batches()


def train(run, data=DATA, at_top=lambda: None):
    """Returns whether the rows were resident."""
    for ids in run.batches(data):
        at_top()
        run.model(ids).sum().backward()
        run.optimizer.step()
        run.optimizer.zero_grad()
    return step_of(run.optimizer.worker).resident is not None


def open_run(cluster, name, **options):
    return est.Run(cluster, name, Net(), RULE, local=torch.optim.Adam, harmless=["*"], **options)


def shown(cluster, name):
    return ctl.run(cluster, "run", "show", name)


@pytest.mark.parametrize(
    ("options", "every", "reason"),
    [
        ({}, None, None),
        ({}, 2, None),
        ({"mirror": False}, None, None),
        ({"resident": True}, 1, None),
        ({}, 1, "has a function of after_step() for every step"),
        ({"resident": False}, None, "has resident=False"),
        ({"mirror": True}, None, "has mirror=True, which protects each step"),
    ],
)
def test_a_run_is_resident_unless_it_has_a_reason(small, name, options, every, reason):
    with open_run(small, name, **options) as run:
        if every:
            run.after_step(lambda: None, every=every)
        assert train(run) == (reason is None)
    assert shown(small, name)["stepwise"] == reason


def test_a_shared_table_makes_a_run_stepwise_until_the_other_job_has_finished(small, name):
    def train_on(cluster, run_name):
        model = nn.Sequential(est.Embedding(None, 4, table="items", cluster=cluster, optimizer=RULE))
        with est.Run(cluster, run_name, model) as run:
            return train(run)

    with es.connect(small.endpoints, namespace=name) as cluster:
        with cluster.job("other", 1).worker(0):
            assert not train_on(cluster, "first")
        assert shown(cluster, "first")["stepwise"] == "trains table 'items', which job 'other' may train too"
        assert train_on(cluster, "second")


def test_the_servers_learn_of_steps_before_their_commit(small, name, monkeypatch):
    """Otherwise they would report a run with long spans as stalled."""
    monkeypatch.setattr(Spans, "is_due", lambda spans, steps: False)
    monkeypatch.setattr(Spans, "is_overdue", lambda spans: False)
    with open_run(small, name, lease=2) as run:
        times = []

        def at_top():
            if run.step == 1:
                time.sleep(1)
                times.append(shown(small, name)["last_step_ms"])
            elif run.step == 3:
                eventually(lambda: shown(small, name)["last_step_ms"] > times[0])
                assert shown(small, name)["step"] == 1

        assert train(run, at_top=at_top)


def test_a_resident_run_rewinds_to_its_recovery_point(binary, tmp_path):
    def await_first_point():
        if run.step == 1:
            eventually(lambda: shown(cluster, "run")["last_checkpoint"])

    with es.local(1, 2, str(tmp_path)) as cluster:
        with open_run(cluster, "run") as run:
            assert train(run, at_top=await_first_point)
            expected = run.materialize().state_dict()
        ctl.run(cluster, "run", "rewind", "run", "--yes", f"--before-step={len(DATA)}")
        assert shown(cluster, "run")["step"] == 1
        with open_run(cluster, "run") as run:
            train(run)
            torch.testing.assert_close(run.materialize().state_dict(), expected, rtol=0, atol=0)


def test_a_replay_to_a_commit_continues_exactly(binary, tmp_path, monkeypatch):
    """The commits follow the steps 1, 3, 7 and 12."""
    monkeypatch.setattr(Spans, "is_due", lambda spans, steps: steps >= spans._steps_max)
    url = (tmp_path / "target").as_uri()

    def at_top():
        step_of(run.optimizer.worker).queue.drain()
        if run.step == 1:
            cluster.checkpoint(url, "first")

    def replay():
        with contextlib.suppress(es.EvershardError):
            return ctl.run(cluster, "checkpoint", "replay", "first", "--from", url, "--to-step=run:7", "--as=later")

    flags = [f"--archive={url}", "--archive-interval-ms=100"]
    with es.local(1, 2, str(tmp_path / "data"), server_args=flags) as cluster:
        with open_run(cluster, "run") as run:
            train(run, at_top=at_top)
            expected = run.materialize().state_dict()
        eventually(replay)
        cluster.restore(url, "later")
        assert shown(cluster, "run")["step"] == 7
        with open_run(cluster, "run") as run:
            train(run)
            torch.testing.assert_close(run.materialize().state_dict(), expected, rtol=0, atol=0)
