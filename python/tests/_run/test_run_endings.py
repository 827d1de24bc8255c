"""What a run's last epoch or loop does without a step is stored, and a restart does not do it twice."""

import pytest
import torch
from test_run import IDS, RULE, SAME_DATA, backward, new_model, sgd, step, team  # noqa: F401
from torch import nn

import evershard as es
import evershard.torch as est

# ruff: noqa: F811


def build():
    return new_model(sparse=True).append(nn.BatchNorm1d(1))


def values(model):
    return torch.cat([one.flatten().float() for one in model.state_dict().values()]).tolist()


def stored(team):
    return values(est.materialize(est.load(team, "run", build())))


def estimate(run, batches):
    with torch.no_grad():
        for ids in batches:
            run.model(ids)


def update_by_hand(run, batches):
    for ids in batches:
        run.model.zero_grad(), backward(run, ids)
        run.module[3].bias.data -= 0.1 * run.module[3].bias.grad


def in_last_epoch(run, work):
    for epoch in run.epochs(2):
        work(run, run.batches(IDS.split(8))) if epoch else train_epoch(run)


def before_a_break(run, work):
    for _ in run.epochs(2):
        train_epoch(run), work(run, IDS.split(8))
        break


def in_a_later_loop(run, work):
    for _ in run.epochs(1):
        train_epoch(run)
    work(run, run.batches(IDS.split(8)))


def train_epoch(run):
    for ids in run.batches(IDS.split(12)):
        backward(run, ids), step(run)


def start(team, script, work, rule=RULE, **options):
    with est.Run(team, "run", build(), rule, local=sgd, **options) as run:
        script(run, work)
    return values(run.materialize())


@pytest.mark.parametrize("script", [in_last_epoch, before_a_break, in_a_later_loop])
@pytest.mark.parametrize("work, rule", [(estimate, RULE), (estimate, es.SparseAdam(lr=0.1)), (update_by_hand, RULE)])
def test_the_stored_run_is_the_live_model(team, script, work, rule):
    live = start(team, script, work, rule, overlap=True)
    assert stored(team) == live
    assert start(team, script, work, rule, **SAME_DATA) == live == stored(team)


def test_a_new_stage_starts_from_it_once(team):
    def only_by_hand(run, work):
        work(run, run.batches(IDS.split(8)))

    live = start(team, in_a_later_loop, update_by_hand)
    assert start(team, lambda run, _: list(run.batches([])), None, stage="idle") == live
    later = start(team, only_by_hand, update_by_hand, stage="by hand")
    assert start(team, only_by_hand, update_by_hand, stage="by hand") == later == stored(team) != live


def test_further_training_and_a_load_replace_it(team):
    def longer(run, work):
        in_a_later_loop(run, work), train_epoch(run)

    def loading(run, work):
        longer(run, work), work(run, run.batches([IDS]))
        run.module.load_state_dict(build().state_dict())

    first = start(team, in_a_later_loop, estimate)
    assert start(team, longer, estimate) == stored(team) != first
    assert start(team, loading, estimate) == stored(team) == values(build())


@pytest.mark.parametrize("resident", [None, False])
def test_code_after_the_last_loop_is_stored_once(team, resident):
    def calibrating(run, work):
        train_epoch(run)
        work(run, IDS.split(8))
        run.module[2].weight.data.mul_(2)

    live = start(team, calibrating, estimate, resident=resident)
    assert stored(team) == live
    assert start(team, calibrating, estimate, resident=resident) == live == stored(team)
    assert start(team, lambda run, _: list(run.batches([])), None, stage="next") == live


@pytest.mark.parametrize("set_to_none", [False, True])
def test_an_epoch_is_committed_however_its_gradients_are_cleared(team, set_to_none):
    def script(run, work):
        for _ in run.epochs(2):
            work(run, run.batches(IDS.split(8))), run.model.zero_grad(set_to_none=set_to_none)
        clocks.append(run.optimizer.worker.clock)

    clocks = []
    with pytest.warns(es.LoopWarning, match="its tables are not trained"):
        live = start(team, script, update_by_hand)
    assert (clocks, stored(team)) == ([2], live)
