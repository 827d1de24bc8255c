"""Batches that fail to train make a run diverged. Skipped batches get a warning, and other uses of them none."""

import contextlib
import warnings

import pytest
import torch
from teams import eventually
from test_run import IDS, RULE, backward, new_model, sgd, step, team, train  # noqa: F401
from torch import nn

import evershard as es
import evershard.torch as est
from evershard._diagnostics import stalls
from evershard._run.ranks.reports import Reports

# ruff: noqa: F811


def diverge(run, ids):
    run.optimizer.zero_grad(), (run.model(ids).sum() * torch.nan).backward()
    with contextlib.suppress(es.NonFiniteGradient):
        run.optimizer.step()


def clear_non_finite(run, ids):
    (run.model(ids).sum() * torch.inf).backward(), run.model.zero_grad()


def keep_non_finite(run, ids):
    (run.model(ids).sum() * torch.nan).backward()


def accumulate_non_finite(run, ids):
    (run.model(ids).sum() * (torch.nan if run.batch % 2 else 1)).backward()
    if run.batch % 2:
        run.optimizer.zero_grad()


def skip_with_nan_layer(run, ids):
    run.module[2].bias.data.fill_(torch.nan)
    assert run.model(ids).isnan().all()


def skip(run, ids):
    pass


def skip_after_loss(run, ids):
    run.module[:3](ids)


def discard(run, ids):
    run.model.zero_grad(), backward(run, ids)


def discard_one_non_finite(run, ids):
    (run.model(ids).sum() * (torch.nan if run.batch == 1 else 1)).backward(), run.model.zero_grad()


def update_by_hand(run, ids):
    backward(run, ids)
    run.module[2].weight.data -= 0.1 * run.module[2].weight.grad
    run.model.zero_grad(set_to_none=False)


def differentiate(run, ids):
    torch.autograd.grad(run.module[:3](ids).sum(), run.module[2].weight)


def evaluate(run, ids):
    with torch.no_grad():
        run.module[:3](ids)


def estimate_statistics(run, ids):
    run.model(ids)


@pytest.fixture
def reports(monkeypatch):
    """What runs tell the servers of their divergence."""
    found = []
    monkeypatch.setattr(Reports, "skipping", lambda _, batches: found.append(batches))
    return found


def after_one_step(team, body, batches=6, epochs=2):
    """Gives further epochs to `body`. Returns the warnings and the job's clock."""
    model = new_model().append(nn.BatchNorm1d(1))
    run = est.Run(team, "run", model, RULE, local=sgd, harmless=["caught"])
    with warnings.catch_warnings(record=True) as caught, run:
        warnings.simplefilter("always")
        for epoch in run.epochs(1 + epochs):
            for ids in run.batches([IDS] * (batches if epoch else 1)):
                body(run, ids) if epoch else (backward(run, ids), step(run))
        return [str(one.message) for one in caught], run.optimizer.worker.clock


@pytest.fixture(params=["an epoch", "4 batches"])
def span(request, monkeypatch):
    if request.param != "an epoch":
        monkeypatch.setattr(stalls, "BATCHES_MAX", 4)
    return request.param


@pytest.mark.parametrize(
    "body", [diverge, clear_non_finite, keep_non_finite, accumulate_non_finite, skip_with_nan_layer]
)
def test_a_diverged_run_warns_and_reports_once(team, reports, span, body):
    (warning,), clock = after_one_step(team, body)
    assert f"{span} without a step, and is still at step 1: its gradients or weights are not finite" in warning
    assert (len(reports), clock) == (1, 2)


@pytest.mark.parametrize("epochs", [1, 2])
def test_forward_passes_that_lead_to_nothing_are_reported_the_second_time(team, reports, epochs):
    (warning,), clock = after_one_step(team, skip_after_loss, epochs=epochs)
    assert "if its loss is not finite, rewind the run" in warning
    assert (len(reports), clock) == (epochs - 1, 2)


@pytest.mark.parametrize(("bias", "count"), [(-1e20, 1), (1e18, 0), (-torch.inf, 0), (torch.finfo().min, 0)])
def test_weights_that_overflow_are_reported_at_once_and_masks_are_not(team, reports, bias, count):
    def body(run, ids):
        run.module[2].bias.data.fill_(bias)
        skip_after_loss(run, ids)

    after_one_step(team, body, epochs=1)
    assert len(reports) == count


def test_skipped_batches_only_warn(team, reports, span):
    (warning,), clock = after_one_step(team, skip)
    assert f"{span} without a step" in warning and "test the epoch and run.batch" in warning
    assert (reports, clock) == ([], 4)


@pytest.mark.parametrize(
    "body",
    [
        discard,
        discard_one_non_finite,
        backward,
        update_by_hand,
        evaluate,
        estimate_statistics,
        differentiate,
    ],
)
def test_other_uses_of_batches_are_no_divergence(team, reports, span, body):
    assert (after_one_step(team, body)[0], reports) == ([], [])


def test_the_limit_is_1000_batches(team):
    assert "1000 batches without a step" in after_one_step(team, skip, 1001)[0][0]


def test_one_overflow_is_no_divergence_even_if_it_is_an_epoch(team, tmp_path):
    def script(run, point):
        for epoch in run.epochs(3):
            for ids in run.batches([IDS]):
                diverge(run, ids) if epoch == 1 else (run.optimizer.zero_grad(), backward(run, ids), step(run))
        return run.step

    assert train(team, tmp_path, "run", script) == 2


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


def test_a_run_that_skips_its_batches_keeps_its_good_checkpoints(team, tmp_path):
    """Each of its epochs is committed, and gets a checkpoint."""

    def steps_after_checkpoint(clock):
        def attempt():
            found = team.checkpoints(url)
            assert any(one["steps"]["run"] == clock for one in found), found
            return sorted(one["runs"]["run"]["step"] for one in found)

        return eventually(attempt)

    url = (tmp_path / "saved").as_uri()
    warnings.filterwarnings("ignore", ".* without a step")
    schedule = es.CheckpointEvery(url, steps=1, keep_last=3)
    with est.Run(team, "run", new_model(), RULE, local=sgd, checkpoints=schedule) as run:
        for epoch in run.epochs(8):
            if epoch:
                steps = steps_after_checkpoint(run.optimizer.worker.clock)
            for ids in run.batches([IDS] * (1 if epoch < 3 else 2)):
                if epoch < 3:
                    backward(run, ids), step(run)
    assert {1, 2, 3} <= set(steps)
    assert team.rewind("run", before_step=3)["to"]["step"] == 2
