"""Habits that a restart would change are reported, the advice works, and correct scripts that look alike pass."""

import itertools
import random
import sys
import types
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
import torch
from test_run import IDS, ROWS, RULE, assert_resumes, backward, new_model, plain, sgd, step, team, train, weights  # noqa: F401
from test_run_commits import ahead
from torch import nn
from torch.optim import lr_scheduler

import evershard as es
import evershard.torch as est
from evershard._run.stored import opened

# ruff: noqa: F811


def looping(batches, epochs=1, ids_of=lambda ids: ids):
    def script(run, point):
        for _ in run.epochs(epochs):
            for ids in batches(run):
                point(), backward(run, ids_of(ids)), step(run)
        return run.step

    return script


def test_a_prefetcher_is_noticed_by_its_ids_or_else_at_the_end_of_the_loop(team, tmp_path):
    for name, ids_of, steps in (("early", lambda ids: ids, 0), ("late", lambda ids: (ids * ids + 5) % ROWS, 5)):
        with pytest.raises(es.InexactRestart, match="the script reads ahead"):
            train(team, tmp_path, name, looping(lambda run: ahead(run.batches(IDS.split(4)), 1), ids_of=ids_of))
        assert {job["name"]: job["workers"][0]["clock"] for job in team.jobs()}[name] == steps


def test_a_prefetcher_that_shows_late_stops_only_the_restart(team, tmp_path, monkeypatch, capsys):
    monkeypatch.setattr("evershard._diagnostics.habits.FIRST_STEPS", 0)
    script = looping(lambda run: ahead(run.batches(IDS.split(4)), 1), 2, lambda ids: (ids * ids + 5) % ROWS)
    assert train(team, tmp_path, "run", script, 9) is None
    assert "the script reads ahead, so a restart would stop" in capsys.readouterr().err
    with pytest.raises(es.InexactRestart, match="the script reads ahead"):
        train(team, tmp_path, "run", script)


def test_a_prefetchers_thread_is_noticed(team, tmp_path):
    def script(run, point):
        with ThreadPoolExecutor(1) as pool:
            pool.submit(list, run.batches(IDS.split(8))).result(60)

    with pytest.raises(es.InexactRestart, match="the script reads ahead"):
        train(team, tmp_path, "run", script)


def test_skipping_or_joining_batches_is_no_prefetcher(team, tmp_path):
    def joined(run):
        batches = iter(run.batches(IDS.split(4)))
        return map(torch.cat, zip(batches, batches))

    skipping = looping(lambda run: (ids for ids in run.batches(IDS.split(4)) if run.batch), 2, lambda ids: ids // 2)
    assert [train(team, tmp_path, str(at), one) for at, one in enumerate([skipping, looping(joined, 2)])] == [10, 6]


def test_reading_all_batches_of_a_step_first_is_no_prefetcher(team, tmp_path):
    def script(run, point):
        for _ in run.epochs(1):
            batches = iter(run.batches(IDS.split(3)))
            while some := list(itertools.islice(batches, 3)):
                [backward(run, ids) for ids in some], step(run)
        return run.step

    assert train(team, tmp_path, "run", script) == 3


def counted(run):
    for count, ids in enumerate(run.batches(IDS.split(3)), 1):
        yield ids
        if count == 3:
            return


def sliced(run):
    return itertools.islice(run.batches(IDS.split(3)), 6)


@pytest.mark.parametrize("batches, epochs, at", [(sliced, 1, 1), (sliced, 2, 10), (counted, 2, 4)])
def test_a_count_continues(team, tmp_path, batches, epochs, at):
    assert train(team, tmp_path, "run", looping(batches, epochs), at) is None
    assert train(team, tmp_path, "run", looping(batches, epochs)) == epochs * (6 if batches is sliced else 3)


def test_a_count_from_the_runs_step_is_correct(team, tmp_path):
    script = looping(lambda run: itertools.islice(run.batches(IDS.split(3)), 5 - run.step))
    assert [train(team, tmp_path, "run", script, at) for at in (2, None)] == [None, 5]


def test_an_iterator_that_tests_the_runs_step_is_correct(team, tmp_path):
    script = looping(lambda run: itertools.takewhile(lambda _: run.step < 5, run.batches(IDS.split(3))))
    assert [train(team, tmp_path, "run", script, at) for at in (2, None)] == [None, 5]


def endless():
    rng = np.random.default_rng(0)
    while True:
        yield torch.from_numpy(rng.integers(ROWS, size=4))


def streaming(keeps, **options):
    def script(run, point):
        stream = run.keep(endless()) if keeps else endless()
        for _ in run.epochs(3):
            has_limit = options and isinstance(run, est.Run)
            for ids in run.batches(stream, **options) if has_limit else run.batches(itertools.islice(stream, 3)):
                point(), backward(run, ids), step(run)
        return weights(run.materialize())

    return script


def shuffling(keeps):
    def script(run, point):
        batches = list(IDS.split(8))
        vars(run).setdefault("state", {}).update({"batches": batches} if keeps else {})
        for _ in run.epochs(3):
            batches.insert(random.randrange(1, 3), batches.pop(0))
            for ids in run.batches(batches):
                point(), backward(run, ids), step(run)
        return weights(run.materialize())

    return script


@pytest.mark.parametrize("script", [streaming(True), streaming(True, limit=3, read_ahead=True), shuffling(True)])
def test_it_continues_once_it_is_kept(team, tmp_path, script):
    assert_resumes(team, tmp_path, script)


def test_a_kept_iterator_must_be_used(team, tmp_path):
    with pytest.raises(RuntimeError, match=r"stream = run\.keep"):
        train(team, tmp_path, "run", lambda run, point: (run.keep(endless()) and None, list(run.batches([]))))


def rebuilding(rebuild):
    def script(run, point):
        optimizer = run.optimizer
        for epoch in run.epochs(3):
            if epoch == 1:
                optimizer = rebuild(run)
            for ids in run.batches(IDS.split(12)):
                point(), backward(run, ids), optimizer.step(), optimizer.zero_grad()
        return weights(run.materialize())

    return script


@pytest.mark.parametrize(
    "rebuild",
    [lambda run: sgd(run.model.parameters()), lambda run: est.Optimizer(run.model)],
)
def test_a_new_optimizer_is_refused(team, tmp_path, rebuild):
    with pytest.raises(RuntimeError, match="rebuild_optimizer"):
        train(team, tmp_path, "run", rebuilding(rebuild))


def test_a_new_optimizer_of_only_the_layers_is_refused(team, tmp_path):
    with pytest.raises(RuntimeError, match="tables have stopped training"):
        train(team, tmp_path, "run", rebuilding(lambda run: sgd(run.model[2].parameters())))


def test_an_optimizer_for_the_tables_of_an_ended_run_is_refused(team, tmp_path):
    with est.Run(team, "run", new_model(), RULE, local=sgd, directory=tmp_path) as run:
        looping(lambda run: run.batches([IDS]))(run, bool)
    backward(run, IDS)
    with pytest.raises(RuntimeError, match="their run has ended"):
        sgd(run.module.parameters()).step()


def ending_with_another_optimizer(keeps, first):
    def script(run, point):
        spare = (run.keep if keeps else lambda one: one)(sgd(list(run.model.parameters())[first:]))
        for at, ids in enumerate(run.batches(IDS.split(8))):
            run.optimizer.zero_grad(), backward(run, ids), (spare if at == 2 else run.optimizer).step(), point()
        return weights(run.materialize())

    return script


@pytest.mark.parametrize("keeps", [False, True])
def test_another_optimizer_of_the_layers_may_take_the_last_step(team, tmp_path, keeps):
    with pytest.raises(RuntimeError, match="was given the tables"):
        train(team, tmp_path, "whole", ending_with_another_optimizer(keeps, first=0))
    script = ending_with_another_optimizer(keeps, first=1)
    assert train(team, tmp_path, "run", script, crash_at=2) is None
    for _ in range(2):
        torch.testing.assert_close(train(team, tmp_path, "run", script), plain(script))
        with es.connect(team.endpoints, namespace=team.namespace) as reader:
            torch.testing.assert_close(weights(est.materialize(est.load(reader, "run", new_model()))), plain(script))


class Decay(lr_scheduler.LRScheduler):
    def __init__(self, optimizer):
        self.rule = lambda step: 0.1 * 0.5**step
        super().__init__(optimizer)

    def get_lr(self):
        return [self.rule(self.last_epoch)]


def test_a_scheduler_whose_state_cannot_be_stored_continues(team, tmp_path):
    def script(run, point):
        other = run.keep(sgd([nn.Parameter(torch.zeros(1))]))
        scheduler = Decay(other)
        for ids in run.batches(IDS.split(6)):
            point(), backward(run, ids), step(run), other.step(), scheduler.step()
        return scheduler.last_epoch, other.param_groups[0]["lr"]

    assert [train(team, tmp_path, "run", script, at) for at in (2, None)] == [None, (4, 0.1 * 0.5**4)]


def test_two_runs_may_train_side_by_side(team, tmp_path):
    first, second = (est.Run(team, one, new_model(), RULE, local=torch.optim.Adam, directory=tmp_path) for one in "ab")
    with first, second:
        for ids, _ in itertools.zip_longest(first.batches(IDS.split(6)), second.batches(IDS.split(6))):
            backward(first, ids), step(first), backward(second, ids), step(second)
    assert first.step == second.step == 4


def test_the_optimizer_can_be_rebuilt(team, tmp_path):
    def build(model, rate):
        groups = [{"params": model[0].parameters()}, {"params": model[2].parameters(), "momentum": 0.9}]
        return torch.optim.SGD(groups, rate)

    def in_pytorch(run, point):
        run.optimizer = build(run.model, 0.1)
        return rebuilding(lambda run: build(run.model, 0.05))(run, point)

    def local(parameters):
        return torch.optim.SGD(parameters[1:], lr=0.1, momentum=0.9)

    script = rebuilding(lambda run: run.rebuild_optimizer(lr=0.05))
    assert_resumes(team, tmp_path, script, plain(in_pytorch), local=local)
    run = est.Run(team, "other", new_model(), es.Adagrad(lr=0.1), local=sgd, directory=tmp_path)
    with run, pytest.raises(TypeError, match="no parameter group has the options"):
        run.rebuild_optimizer(rate=0.1)


def optimizer_of(team, *groups, **keys):
    """Each group lists the positions of its modules. The first two are embeddings."""
    model = nn.Sequential(nn.Embedding(ROWS, 3), nn.Embedding(ROWS, 3), nn.Linear(3, 1))
    est.convert(model, team, RULE, if_exists="replace")
    given = [{"params": [one for at in group for one in model[at].parameters()]} for group in groups]
    for key, values in keys.items():
        given = [{**group, key: value} for group, value in zip(given, values)]
    return est.Optimizer(model, local=sgd(given))


@pytest.mark.parametrize(
    "groups, index, key",
    [([(0,), (1, 2)], 0, "lr"), ([(0,), (1, 2)], -1, "weight_decay"), ([(0, 1), (2,)], 1, "lr"), ([(2,)], 0, "lr")],
)
def test_an_option_that_is_set_by_position_and_misses_is_reported(team, groups, index, key):
    optimizer = optimizer_of(team, *groups)
    optimizer.param_groups[index][key] = 0.01
    with pytest.raises(RuntimeError, match="the tables' groups come first"):
        optimizer.step()


def test_other_ways_to_set_a_rate_pass(team):
    optimizer = optimizer_of(team, (0, 1), (2,))
    optimizer.param_groups[0]["lr"] = optimizer.param_groups[-1]["lr"] = 0.2
    optimizer.step()
    optimizer = optimizer_of(team, (0, 1, 2))
    scheduler = lr_scheduler.LambdaLR(optimizer, [lambda at: 0.5**at, lambda at: 1.0])
    for groups in (optimizer.param_groups, optimizer.local_optimizer.param_groups, None, "tables"):
        logged = optimizer.param_groups[0]["lr"]
        for group in optimizer.table_groups if groups == "tables" else groups or ():
            group["lr"] = logged / 3
        optimizer.step(), optimizer.param_groups[0], scheduler.step()


def test_reading_a_rate_by_position_passes_with_any_scheduler(team):
    optimizer = optimizer_of(team, (0, 1, 2))
    optimizer.local_optimizer.param_groups[0]["lr"] = 0.001
    scheduler = lr_scheduler.ReduceLROnPlateau(optimizer, patience=0, min_lr=0.001)
    for _ in range(3):
        optimizer.param_groups[0]["lr"], scheduler.step(1.0), optimizer.step()
    assert [group["lr"] for group in optimizer.param_groups] == pytest.approx([0.001, 0.001])


def test_a_tables_group_has_the_scripts_keys(team):
    optimizer = optimizer_of(team, (0, 1), (2,), scale=[3, 4])
    optimizer.load_state_dict(optimizer.state_dict())
    assert [group["scale"] for group in optimizer.param_groups] == [3, 3, 4]
    (tables,) = optimizer_of(team, (0,), (1, 2), scale=[3, 4]).table_groups
    with pytest.raises(KeyError, match="the script's groups differ"):
        tables["scale"]
    with pytest.raises(KeyError, match="the script's groups differ"):
        tables.get("scale", 1)


@pytest.mark.parametrize(
    "make",
    [
        lambda one: lr_scheduler.LambdaLR(one, [lambda at: 0.5**at, lambda at: 0.9**at]),
        lambda one: lr_scheduler.MultiplicativeLR(one, lr_lambda=[lambda at: 0.5, lambda at: 0.9]),
        lambda one: lr_scheduler.OneCycleLR(one, [0.5, 0.9], 10, cycle_momentum=False),
        lambda one: lr_scheduler.CyclicLR(one, [0.1, 0.2], [0.5, 0.9], cycle_momentum=False),
        lambda one: lr_scheduler.ReduceLROnPlateau(one, patience=0, min_lr=[0.05, 0.02]),
    ],
)
def test_a_scheduler_takes_a_value_for_each_of_the_scripts_groups(team, make):
    ours, theirs = optimizer_of(team, (0, 1), (2,)), sgd([{"params": [nn.Parameter(torch.ones(1))]} for _ in "ab"])
    for optimizer in (ours, theirs):
        scheduler = make(optimizer)
        for _ in range(3):
            optimizer.step(), scheduler.step(*[1.0] * isinstance(scheduler, lr_scheduler.ReduceLROnPlateau))
    first, second = (group["lr"] for group in theirs.param_groups)
    assert [group["lr"] for group in ours.param_groups] == [first, first, second] and first != second
    with pytest.raises(ValueError, match="list the tables' values first"):
        make(optimizer_of(team, (0,), (1, 2)))


def test_a_table_that_is_a_plain_parameter_gets_advice_that_helps(team):
    with pytest.raises(ValueError, match="from_pretrained"):
        est.Run(team, "run", nn.ParameterList([nn.Parameter(torch.ones(ROWS, 3))]), RULE, local=sgd)


def test_fresh_under_ray_train_needs_a_launch_id(team, tmp_path, monkeypatch):
    monkeypatch.setitem(sys.modules, "ray.train", types.ModuleType("ray.train"))
    script = looping(lambda run: run.batches([IDS] * 3))
    train(team, tmp_path, "run", script, 2, fresh=True)
    monkeypatch.setattr(opened, "_runs", {})
    with pytest.raises(es.Conflict, match="Ray Train may have restarted"):
        train(team, tmp_path, "run", script, fresh=True)
    assert [train(team, tmp_path, "run", script, 2, fresh=True, launch_id="a") for _ in "ab"] == [None, 3]
