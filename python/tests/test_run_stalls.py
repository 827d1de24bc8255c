"""A run that drops its batches warns and stops committing. Other batches without a step pass."""

import contextlib

import pytest
import torch
from test_run import IDS, backward, sgd, step, team, train  # noqa: F401
from test_run_warnings import needs_hooks

import evershard as es
from evershard._run.position import stalls

# ruff: noqa: F811


def skip(run, ids):
    pass


def diverge(run, ids):
    run.optimizer.zero_grad(), (run.model(ids).sum() * torch.nan).backward()
    with contextlib.suppress(es.NonFiniteGradient):
        run.optimizer.step()


def discard(run, ids):
    run.model.zero_grad(), backward(run, ids)


def after_one_epoch(body, data=(IDS,) * 3):
    def script(run, point):
        for epoch in run.epochs(4):
            point()
            for ids in run.batches(data if epoch else [IDS]):
                body(run, ids) if epoch else (backward(run, ids), step(run))
        return run.step

    return script


@pytest.mark.parametrize("body", [skip, diverge, discard])
def test_a_stalled_epoch_warns_once_and_commits_nothing(team, tmp_path, body):
    train(team, tmp_path, "run", after_one_epoch(body), 1)
    with pytest.warns(es.LoopWarning, match="an epoch without a step, and is still at step 1") as caught:
        train(team, tmp_path, "run", after_one_epoch(body))
    assert len(caught) == 1 and team.jobs()[0]["workers"][0]["clock"] == 2
    assert train(team, tmp_path, "run", after_one_epoch(lambda run, ids: (backward(run, ids), step(run)))) == 10


def test_a_long_epoch_warns_before_its_end(team, tmp_path):
    with pytest.raises(es.LoopWarning, match="1000 batches without a step"):
        train(team, tmp_path, "run", after_one_epoch(skip, [IDS] * 1001))


@needs_hooks
def test_evaluation_accumulation_and_other_optimizers_are_no_stall(team, tmp_path, monkeypatch):
    def script(run, point):
        second = run.keep(sgd([run.module[2].bias]))
        for epoch in run.epochs(6):
            for ids in run.batches(IDS.split(8)):
                backward(run, ids)
                if epoch == 3:
                    second.step(), run.optimizer.zero_grad()
            if epoch in (0, 2, 5):
                step(run)
            for ids in run.batches(IDS.split(8)):
                with torch.no_grad():
                    run.model(ids)
        return run.step

    monkeypatch.setattr(stalls, "BATCHES_MAX", 2)
    assert train(team, tmp_path, "run", script) == 3
