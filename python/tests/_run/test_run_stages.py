"""A new stage changes the model: what it keeps, what it refuses, and what an interrupted start leaves."""

import contextlib
import dataclasses
import os
import sys

import forks
import hosts
import numpy as np
import pytest
import torch
from daily_models import (
    ROWS,
    RULE,
    STEPS,
    Crash,
    Day,
    Model,
    adagrad,
    digest,
    loaded,
    open_run,
    resize,
    step,
    tables_of,
    train,
)
from test_run import team  # noqa: F401
from torch import nn
from torch.optim.swa_utils import AveragedModel

import evershard as es
import evershard.torch as est
from evershard import _id_types, ctl
from evershard._run.start import drafts, model_change
from evershard._run.stored.journal import Journal

# ruff: noqa: F811
FIRST = Day(1, {"user": 4, "item": 2, "old": 2}, ("first", "old"))
MIGRATE = {"tables.item": resize, "heads.first.weight": resize, "tables.old": None, "heads.old": None}
SECOND = FIRST.next(tables={"user": 4, "item": 3, "region": 2}, heads=("first", "second"), migrate=MIGRATE)
DYNAMIC = {"unbounded": True, "initializer": es.Normal(std=0.1)}


def in_pytorch(days):
    """A weight with the same name and shape is the same parameter, with its optimizer's state."""
    earlier, slots = {}, {}
    for day in days:
        model = Model(day)
        for key, parameter in list(model.named_parameters()):
            if key in earlier and earlier[key].shape == parameter.shape:
                model.get_submodule(key.rpartition(".")[0]).register_parameter(key.rpartition(".")[2], earlier[key])
            elif key in earlier:
                resize(earlier[key].detach(), parameter.data)
        earlier, optimizer = dict(model.named_parameters()), adagrad(model.parameters())
        optimizer.state.update({one: slots.setdefault(one, own) for one, own in optimizer.state.items()})
        for ids in day.batches():
            step(model, [optimizer], ids)
    return model


def test_a_changed_model_continues_as_in_pytorch(team, capsys):
    days = [FIRST, SECOND, SECOND.next()]
    train(team, FIRST)
    numbers = tables_of(team)
    assert [train(team, day).split()[0] for day in days[1:]] == ["6", "9"]
    found = est.materialize(est.load(team, "daily", Model(SECOND)))
    torch.testing.assert_close(found.state_dict(), in_pytorch(days).state_dict(), atol=1e-5, rtol=0)
    assert sorted(tables_of(team)) == [f"daily.tables.{key}" for key in ("item", "region", "user")]
    assert tables_of(team)["daily.tables.user"] == numbers["daily.tables.user"]
    assert capsys.readouterr().err.splitlines() == [
        "run 'daily' starts stage 'day-2' at step 3. Dropped: tables.old, heads.old. New: tables.region, heads.second. "
        "Reshaped: tables.item.weight from width 2 to 3, heads.first.weight from [1, 8] to [1, 9]",
        "run 'daily' starts stage 'day-3' at step 6",
    ]


def failing(stored, initial):
    raise Crash


@pytest.mark.parametrize(
    "changes, error, match",
    [
        (
            {"migrate": None},
            es.Conflict,
            r"'tables.item.weight' changes from width 2 to 3, 'tables.old.weight' is gone",
        ),
        ({"migrate": {"": resize}}, es.Conflict, r"migrate=\{'tables.old.weight': None, 'heads.old.weight': None"),
        ({"migrate": {**MIGRATE, "tables.item": lambda old, new: old}}, es.Conflict, r"has returned \[\d+, 2\]"),
        ({"migrate": {**MIGRATE, "heads.first.weight": lambda old, new: None}}, es.Conflict, "returned NoneType"),
        ({"migrate": {**MIGRATE, "tables.item": failing}}, Crash, None),
        ({"tables": FIRST.tables, "heads": ("renamed", "old")}, es.Conflict, "'heads.first.weight' is gone"),
        ({"tables": {"user": 4, "item": 2, "renamed": 2}, "migrate": {"heads": None}}, es.Conflict, "'tables.old.w"),
        ({"number": 1, "tables": {**FIRST.tables, "region": 2}}, es.Conflict, "pass a new stage="),
    ],
)
def test_a_refused_start_changes_nothing(team, changes, error, match):
    expected, numbers = train(team, FIRST), tables_of(team)
    with pytest.raises(error, match=match):
        train(team, dataclasses.replace(SECOND, **changes))
    assert tables_of(team) == numbers and team.jobs()[0]["workers"][0]["state"] == "done"
    assert loaded(team, FIRST) in expected and train(team, FIRST) == expected


def test_none_discards_only_what_does_not_fit(team):
    train(team, FIRST)
    before = est.materialize(est.load(team, "daily", Model(FIRST))).state_dict()
    with open_run(team, dataclasses.replace(SECOND, migrate={"": None})) as run:
        list(run.batches([]))
    initial, found = Model(SECOND).state_dict(), est.materialize(est.load(team, "daily", Model(SECOND))).state_dict()
    for key in found:
        assert torch.equal(found[key], (before if key in ("tables.user.weight", "heads.first.bias") else initial)[key])


@pytest.mark.parametrize("has_ticked", [False, True])
def test_readers_and_both_scripts_agree_on_each_side_of_the_first_commit(team, monkeypatch, tmp_path, has_ticked):
    def interrupted(worker, cursor=b""):
        if has_ticked or worker.job.name != "daily":
            tick(worker, cursor)
        if worker.job.name == "daily":
            raise Crash

    expected, tick = [train(team, day, "calm") for day in (FIRST, SECOND)], es.Worker.tick
    train(team, FIRST)
    with monkeypatch.context() as patch, pytest.raises(Crash):
        patch.setattr(es.Worker, "tick", interrupted)
        train(team, SECOND)
    day = SECOND if has_ticked else FIRST
    team.checkpoint(tmp_path.as_uri(), "between")
    saved = est.load(tmp_path.as_uri(), "daily", Model(day), checkpoint="between", namespace=team.namespace)
    assert digest(saved) == loaded(team, day)
    with pytest.raises(es.Conflict, match="cannot return") if has_ticked else contextlib.nullcontext():
        assert train(team, FIRST) == expected[0]
    assert not any("draft" in name for name in tables_of(team))
    assert train(team, SECOND) == expected[1]


def test_a_rewritten_table_lacks_the_load_that_a_kill_has_left(team, monkeypatch):
    expected = [train(team, day, "calm") for day in (FIRST, SECOND)]
    train(team, FIRST)
    with monkeypatch.context() as patch, pytest.raises(Crash), open_run(team, FIRST) as run:
        list(run.batches(FIRST.batches()))
        run.model.load_state_dict(Model(FIRST).state_dict())
        patch.setattr(Journal, "undo", lambda self: None)
        raise Crash
    assert train(team, SECOND) == expected[1]


def test_the_weights_that_a_day_has_loaded_last_are_reshaped(team):
    with open_run(team, FIRST) as run:
        for ids in run.batches(FIRST.batches()):
            step(run.model, [run.optimizer], ids)
        run.model.load_state_dict(best := Model(dataclasses.replace(FIRST, number=9)).state_dict())
    with open_run(team, SECOND) as run:
        early = run.materialize().state_dict()
        list(run.batches([]))
    for found in (early, est.materialize(est.load(team, "daily", Model(SECOND))).state_dict()):
        assert torch.equal(found["heads.first.weight"][:, :8], best["heads.first.weight"])
        assert torch.equal(found["tables.item.weight"][:, :2], best["tables.item.weight"])


def test_other_rules_keep_the_rows_their_state_and_their_counts(team, capsys):
    def rules(occurrences, steps):
        return {**DYNAMIC, "admission": es.Admission(occurrences), "eviction": es.Eviction(steps_to_live=steps)}

    first = Day(1, convert=rules(2, 100))
    with es.connect(team.endpoints, namespace=f"{team.namespace}-calm") as calm:
        expected = [train(calm, day) for day in (first, first.next())]
    train(team, first)
    reader = est.load(team, "daily", Model(first))
    assert train(team, first.next(convert=rules(2, 200))) == expected[1]
    assert capsys.readouterr().err.endswith("at step 3. Rewritten: tables.user for its eviction\n")
    assert ctl.run(team, "table", "show", "daily.tables.user")["eviction"]["steps_to_live"] == 200
    assert digest(est.load(team, "daily", reader)) in expected[1]


@pytest.mark.parametrize(
    "first, changes",
    [
        (Day(1), {"rule": es.SGD(lr=0.1)}),
        (Day(1, rule=es.RMSprop(lr=0.1)), {"rule": es.RMSprop(lr=0.1, centered=True)}),
        (Day(1, rule=es.SGD(lr=0.1)), {"rule": es.SGD(lr=0.1, momentum=0.9)}),
        (Day(1), {"convert": {**DYNAMIC, "eviction": es.Eviction(max_rows=1000)}}),
        (Day(1, is_meta=True), {"rule": es.SGD(lr=0.1), "is_meta": False}),
        (Day(1), {"rule": es.SGD(lr=0.1), "is_meta": True}),
        (Day(1, convert={"table_dtype": "bf16"}), {"convert": {}}),
        (Day(1, convert={**DYNAMIC, "admission": es.Admission(2)}), {"convert": DYNAMIC}),
    ],
)
def test_a_table_with_another_definition_predicts_the_same(team, first, changes):
    expected, numbers, second = train(team, first), tables_of(team), first.next(**changes)
    for _ in range(2):
        with open_run(team, second) as run:
            list(run.batches([]))
            assert digest(run.module) in expected
    assert tables_of(team).keys() == numbers.keys() and tables_of(team) != numbers


def test_a_wider_table_from_the_meta_device_gets_only_the_rows_that_exist(team):
    def model(dim):
        torch.manual_seed(0)
        return nn.Sequential(nn.Embedding(10**7, dim, padding_idx=0, device="meta"), nn.Linear(dim, 1))

    with est.Run(team, "large", model(2), RULE, local=adagrad) as run:
        for ids in run.batches([torch.arange(5)]):
            step(run.model, [run.optimizer], ids)
    before = team.table("large.0").pull(range(5))
    with est.Run(team, "large", model(3), RULE, local=adagrad, stage="wide", migrate={"": resize}) as run:
        list(run.batches([]))
    after = team.table("large.0").pull(range(5))
    assert team.table("large.0").size() == 5 and np.array_equal(after[:, :2], before)
    assert after[1:, 2].all() and not after[0].any()


def id_types(cluster):
    return {name.rpartition(".")[2]: cluster.table(name).export()[0].dtype.name for name in tables_of(cluster)}


def test_a_stage_keeps_the_types_of_ids(team):
    train(team, FIRST)
    team.create_table("daily.tables.user", 4, RULE, id_dtype="uint64")
    wider = dataclasses.replace(SECOND, tables={**SECOND.tables, "user": 5}, migrate={**MIGRATE, "tables": resize})
    train(team, wider)
    train(team, wider.next())
    assert id_types(team) == {"user": "uint64", "item": "int64", "region": "int64"}


def test_the_next_stage_repairs_the_unsigned_drafts_of_an_earlier_release(team, monkeypatch):
    days = [FIRST, SECOND, SECOND.next()]
    expected = [train(team, day, "calm") for day in days]
    ctl.run(team, "run", "remove", "calm", "--yes")
    train(team, FIRST)
    team.create_table("daily.tables.user", 4, RULE, id_dtype="uint64")
    with monkeypatch.context() as patch:
        patch.setattr(_id_types, "_DRAFTS", "none")
        patch.setattr(model_change, "HAS_ID_TYPES", "unknown")
        train(team, SECOND)
    assert set(id_types(team).values()) == {"uint64"}
    assert train(team, days[2]) == expected[2]
    assert id_types(team) == {"user": "uint64", "item": "int64", "region": "int64"}


def test_a_stage_may_reset_the_only_table(team):
    train(team, Day(1))
    assert train(team, Day(2, {"user": 5}, migrate={"": None})).startswith(f"{2 * STEPS} ")


def test_a_label_that_is_no_text_is_refused(team):
    train(team, FIRST)
    for fresh in (False, True):
        with pytest.raises(es.InvalidArgument, match="not valid Unicode"):
            train(team, FIRST, stage="day-\udcff", fresh=fresh)
    assert [run["stage"] for run in ctl.run(team, "run", "list")["runs"]] == ["day-1"]


def test_the_drafts_of_a_killed_stage_are_set_aside_with_their_run(team, monkeypatch):
    train(team, FIRST)
    with monkeypatch.context() as patch, pytest.raises(Crash):
        patch.setattr(drafts.Drafts, "discard", lambda self: None)
        train(team, dataclasses.replace(SECOND, migrate={**MIGRATE, "tables.item": failing}))
    assert any("draft" in name for name in tables_of(team))
    train(team, FIRST, fresh=True)
    assert not any("draft" in name for name in tables_of(team))
    team.bring_back("daily")
    train(team, SECOND)
    assert not any("draft" in name for name in tables_of(team))


def test_each_module_may_have_its_own_rule(team):
    def own(rate):
        return {"modules": {"tables.item": {"optimizer": es.SGD(lr=rate), **DYNAMIC}}}

    first = Day(1, {"user": 4, "item": 2}, convert=own(0.1))
    for day in (first, first):
        train(team, day, fresh=True)
    train(team, first.next(convert=own(0.5)))
    shown = [ctl.run(team, "table", "show", f"daily.tables.{key}") for key in first.tables]
    assert [(one["optimizer"]["kind"], one["rows"] == ROWS) for one in shown] == [("adagrad", True), ("sgd", False)]
    assert shown[1]["optimizer"]["lr"] == 0.5


def test_kept_modules_and_optimizers_change_with_the_model(team):
    def day(of, has_teacher, **migrate):
        with open_run(team, of, migrate={**(of.migrate or {}), **migrate}) as run:
            teacher = run.keep(nn.Linear(1, 1)) if has_teacher else None  # noqa: F841
            average, probe = run.keep(AveragedModel(run.materialize())), run.keep(nn.Linear(1, 1))
            adam = run.keep(torch.optim.Adam(probe.parameters()))
            for ids in run.batches(of.batches()):
                step(run.model, [run.optimizer], ids)
                probe(torch.ones(1)).backward()
                adam.step(), adam.zero_grad()
                average.n_averaged += 1
        return int(average.n_averaged), int(adam.state[probe.weight]["step"])

    assert day(FIRST, True) == (STEPS, STEPS)
    with pytest.raises(es.Conflict, match="'teacher' is gone"):
        day(SECOND, False, average=None)
    with pytest.raises(es.Conflict, match=r"'average\.module\.tables\.item\.weight' changes"):
        day(SECOND, False, teacher=None)
    assert day(SECOND, False, teacher=None, average=None) == (2 * STEPS, 2 * STEPS)


def test_a_module_that_resizes_itself_needs_no_function(team):
    def day(of):
        model = Model(of)
        model.observer = torch.ao.quantization.PerChannelMinMaxObserver()
        with open_run(team, of, model=model) as run:
            for _ in run.batches([0]):
                model.observer(torch.full((3, 2), float(of.number)))
                step(run.model, [run.optimizer], torch.arange(4))
        return model.observer.min_val.tolist()

    assert day(FIRST) == day(FIRST.next()) == day(SECOND.next()) == [1.0] * 3


class Nested(torch.optim.Adagrad):
    def state_dict(self):
        return {"inner": super().state_dict()}

    def load_state_dict(self, state):
        super().load_state_dict(state["inner"])


def test_an_optimizer_with_its_own_layout_is_reset_only_on_request(team):
    def day(of):
        with open_run(team, of, local=Nested) as run:
            for ids in run.batches(of.batches()):
                step(run.model, [run.optimizer], ids)
        return int(run.optimizer.state[run.module.heads.first.bias]["step"])

    second = Day(2, rule=es.SGD(lr=0.1))
    third = second.next(heads=("first", "second"))
    assert [day(Day(1)), day(second)] == [STEPS, 2 * STEPS]
    with pytest.raises(ValueError, match="has a layout of its own"):
        day(third)
    assert day(dataclasses.replace(third, migrate={"run.optimizer": None})) == STEPS


def test_a_large_frozen_layer_stays_and_can_be_dropped(team):
    def day(of, has_base, **options):
        model = Model(of)
        model.base = nn.Linear(1100, 1000).requires_grad_(False) if has_base else None
        with open_run(team, of, model=model, **options) as run:
            for ids in run.batches(of.batches()):
                step(run.model, [run.optimizer], ids)
        return model.base

    assert torch.equal(day(FIRST, True).weight, day(SECOND, True).weight)
    size = team.table("evershard.state.daily").size()
    day(SECOND.next(), False, migrate={"base": None})
    assert team.table("evershard.state.daily").size() < size / 10


def test_an_independent_worker_adds_and_drops_a_table(team):
    def day(number, keys, **options):
        model = nn.ModuleDict({key: nn.Embedding(ROWS, 1) for key in keys})
        with est.Run(team, "apart", model, RULE, staleness=2, stage=str(number), **options) as run:
            for ids in run.batches([torch.arange(4)]):
                step(lambda ids: sum(table(ids) for table in model.values()), [run.optimizer], ids)
        return run.step

    assert [day(1, "a"), day(2, "ab")] == [1, 2]
    with pytest.raises(es.Conflict, match=r"'a\.weight' is gone"):
        day(3, "b")
    assert day(3, "b", migrate={"a": None}) == 3 and sorted(tables_of(team)) == ["apart.a", "apart.b"]


def test_a_table_that_another_run_trains_stays(team):
    train(team, FIRST)
    other = nn.Sequential(est.Embedding(ROWS, 2, table=team.table("daily.tables.item")), nn.Linear(2, 1))
    with est.Run(team, "other", other, local=adagrad) as run:
        for ids in run.batches([torch.arange(4)]):
            step(run.model, [run.optimizer], ids)
    with pytest.raises(es.Conflict, match=r"run 'other' also uses its table 'daily\.tables\.item'"):
        train(team, SECOND)


def test_independent_workers_cannot_add_a_shared_layer(team):
    apart = {"staleness": 2, "local": None, "dense": RULE}
    with open_run(team, Day(1), **apart) as run:
        for ids in run.batches(FIRST.batches()):
            step(run.model, [run.optimizer], ids)
    with pytest.raises(es.Conflict, match=r"cannot add 'heads\.second\.bias'"):
        open_run(team, Day(2, heads=("first", "second")), **apart)


def test_a_rewind_crosses_a_stage_that_changed_the_model(team, tmp_path):
    with pytest.raises(Crash):
        train(team, FIRST, crash_at=2)
    team.checkpoint(tmp_path.as_uri(), "early")
    numbers = tables_of(team)
    expected = [train(team, day) for day in (FIRST, SECOND)]
    team.checkpoint(tmp_path.as_uri(), "late")
    team.rewind("daily", before_step=3, url=tmp_path.as_uri())
    assert tables_of(team).keys() == numbers.keys()
    assert [train(team, day) for day in (FIRST, SECOND)] == expected
    team.rewind("daily", checkpoint="early", url=tmp_path.as_uri())
    team.rewind("daily", checkpoint="late", url=tmp_path.as_uri())
    assert train(team, SECOND) == expected[1]


def test_a_reader_of_a_following_cluster_continues(team, tmp_path):
    def follow(day):
        expected = train(team, day)
        team.checkpoint(tmp_path.as_uri(), f"day-{day.number}")
        ctl.run(
            serving,
            "checkpoint",
            "follow",
            f"--from={tmp_path.as_uri()}",
            f"--from-namespace={team.namespace}",
            "--once",
        )
        return expected

    first = Day(1, convert=DYNAMIC)
    second = first.next(convert={**DYNAMIC, "eviction": es.Eviction(steps_to_live=100)})
    third = second.next(tables={"user": 4, "item": 2}, migrate={"heads": resize})
    with es.connect(team.endpoints, namespace=f"{team.namespace}-copy") as serving:
        follow(first)
        reader = est.load(serving, "daily", Model(first))
        follow(second)
        assert torch.equal(
            reader.tables.user(torch.arange(ROWS)),
            est.load(team, "daily", Model(second)).tables.user(torch.arange(ROWS)),
        )
        expected = follow(third)
        assert loaded(serving, third) in expected and reader(torch.arange(ROWS)).isfinite().all()


def main(endpoints, namespace, home):
    def noisy(stored, initial):
        return resize(stored, torch.from_numpy(np.random.default_rng().random(initial.shape, "f4")))

    def random(stored, initial):
        return resize(stored, torch.randn_like(initial))

    cluster, options = es.connect(endpoints, namespace=namespace), {"directory": f"{home}/{os.environ['RANK']}"}
    train(cluster, FIRST, **options)
    with pytest.raises(es.Conflict, match="gives the ranks different values"):
        train(cluster, dataclasses.replace(SECOND, migrate={**MIGRATE, "heads.first.weight": noisy}), **options)
    print(train(cluster, dataclasses.replace(SECOND, migrate={**MIGRATE, "heads.first.weight": random}), **options))


def test_two_ranks_change_the_model_together(team, tmp_path):
    port = str(hosts.free_port())
    shared = {"WORLD_SIZE": "2", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": port, "GLOO_SOCKET_IFNAME": "lo"}
    ranks = [{**shared, "RANK": rank, "LOCAL_RANK": rank} for rank in "01"]
    done = forks.run_together(
        [__file__, ",".join(team.endpoints), team.namespace, tmp_path], ranks, 120, needs_all=True
    )
    assert [one.stdout for one in done] == [f"6 {loaded(team, SECOND)}\n"] * 2, done


if __name__ == "__main__":
    main(*sys.argv[1:])
