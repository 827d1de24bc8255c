"""A worker's steps carry the scheduled learning rate, with the results of writing it into the tables' definitions."""

import contextlib
import functools

import pytest
import torch
from test_identity import until
from test_run import team  # noqa: F401
from test_torch_overlap import OPTIMIZERS, ROW, add_one, patient  # noqa: F401
from test_torch_pipeline import batches, counter
from torch import nn
from torch.optim.lr_scheduler import LambdaLR
from torch_models import Tables, on_ranks

import evershard as es
import evershard.torch as est
from evershard import ctl
from evershard._step import rates
from evershard._torch.optim import optimizer as optimizer_module

#: The arguments of the job, of its worker and of the pipeline.
LOOPS = {
    "bsp": ({}, {}, None),
    "overlap": ({}, {}, {"overlap": True}),
    "stale pipeline": ({}, {}, {"staleness": 1}),
    "ssp": ({"staleness": 2}, {}, None),
    "steps in flight": ({"staleness": None}, {"steps_in_flight": 2}, None),
}


def defined(cluster, name):
    """The rate in the definition, and how often that has changed, as another program sees them."""
    shown = ctl.run(cluster._another(), "table", "show", name)
    return shown["optimizer"]["lr"], shown["definition_version"]


def halving(optimizer, steps=1000):
    return LambdaLR(optimizer, lambda step: 0.5 ** min(step, steps))


@pytest.mark.parametrize("loop", LOOPS)
def test_every_optimizer_keeps_its_bits(team, monkeypatch, patient, loop):  # noqa: F811
    def train(label):
        create = functools.partial(team.create_table, id_dtype="int64")
        tables = [create(f"{label}{at}", 3, rule, es.Normal(seed=at)) for at, rule in enumerate(OPTIMIZERS)]
        group = Tables({str(at): est.Embedding(table=one) for at, one in enumerate(tables)})
        with team.job(label, 1, **job).worker(0, **joining) as worker:
            optimizer, data = est.Optimizer(group, worker), batches()[:7]
            scheduler = LambdaLR(optimizer, lambda step: [1, 0.7, 0.7, 0, 1.3, 1, 0.1, 0.1][step])
            for ids in data if pipeline is None else est.pipeline(group, data, **pipeline):
                rows = torch.stack(list(group({str(at): ids for at in range(len(tables))}).values()))
                # With steps in flight, the rows that a step reads depend on timing.
                (rows * ids[..., None].sin() if joining else rows.sin()).sum().backward()
                optimizer.step()
                optimizer.zero_grad()
                worker.push(tables[1], [5], [[1.0, 2.0, 3.0]])
                scheduler.step()
                worker.tick()
        weights = torch.stack([torch.from_numpy(table.pull(range(100))) for table in tables])
        shown = defined(team, tables[1].name)
        for table in tables:
            team.drop_table(table.name)
        return weights.view(torch.int32), shown

    job, joining, pipeline = LOOPS[loop]
    carried, (rate, changes) = train("carried")
    monkeypatch.setattr(optimizer_module, "_carry_rates", lambda worker, changed, writes: changed)
    written, slow = train("written")
    assert torch.equal(carried, written)
    assert (rate, changes, slow[1]) == (slow[0], 2, 5)


def test_the_one_worker_with_a_scheduler_sets_the_rate_on_all_shards(team, name):  # noqa: F811
    def work(rank):
        with team._another() as cluster, cluster.job(name, 2).worker(rank) as worker:
            module = counter(cluster, name)
            optimizer = est.Optimizer(module, worker)
            scheduler = halving(optimizer) if rank else None
            for step in range(4):
                # In the last step it has nothing to push.
                if step < 3 or not rank:
                    module(torch.tensor([100]) if rank else torch.arange(16)).sum().neg().backward()
                    optimizer.step()
                    optimizer.zero_grad()
                    scheduler and scheduler.step()
                worker.tick()

    on_ranks(2, work)
    assert team.table(name).pull(range(16)).ravel().tolist() == [1 + 0.5 + 0.25 + 0.25] * 16


@pytest.mark.parametrize("way", ["use", "push", "end", "break", "exit", "steps", "checkpoint"])
def test_other_programs_see_the_scheduled_rate(team, name, tmp_path, monkeypatch, way):  # noqa: F811
    monkeypatch.setattr(rates, "WRITE_EVERY_STEPS", 3 if way == "steps" else 1000)
    url = (tmp_path / "target").as_uri()
    options = {"checkpoints": es.CheckpointEvery(url, steps=4)} if way == "checkpoint" else {}
    with (
        contextlib.suppress(SystemExit),
        team._another() as own,
        est.Run(own, name, nn.Embedding(1, 1), es.SGD(lr=1), directory=tmp_path, overlap=True, **options) as run,
    ):
        (table,) = (one for one in own.tables() if not one.startswith("evershard."))
        scheduler = halving(run.optimizer, 3)
        for step, ids in enumerate(run.batches([ROW] * (4 if way == "end" else 50))):
            if step == 4:
                if way == "use":
                    own.routing()
                if way == "push":
                    with pytest.raises(es.InvalidArgument, match="scheduler set last"):
                        own.table(table).push([1], [[-1.0]])
                    own.routing()
                    with es.connect(own.endpoints, namespace=own.namespace) as other:
                        other.table(table).push([1], [[-1.0]])
                    assert own.table(table).pull([1]).item() == 0.125
                if way == "exit":
                    raise SystemExit
                if way == "checkpoint":
                    add_one(run.model, run.optimizer, ids)
                    until(lambda: team.checkpoints(url))
                assert defined(team, table) == ((1, 0) if way == "break" else (0.125, 1))
                break
            add_one(run.model, run.optimizer, ids)
            scheduler.step()
        assert defined(team, table) == (0.125, 1)
    if way == "checkpoint":
        team.table(table).set_optimizer(es.SGD(lr=7))
        team.restore(url, team.checkpoints(url)[0]["name"])
    assert defined(team, table)[0] == 0.125


def test_the_definition_follows_a_warm_up_with_few_writes(team, name):  # noqa: F811
    module = counter(team, name)
    with team.job(name, 1).worker(0) as worker:
        optimizer = est.Optimizer(module, worker)
        scheduler = LambdaLR(optimizer, lambda step: step / 64)
        for step in range(64):
            add_one(module, optimizer, ROW)
            scheduler.step()
            worker.tick()
            if step in (1, 2, 20, 43, 63):
                rate, changes = defined(team, name)
                assert 0.8 * step / 64 <= rate <= step / 64 and changes <= 16
    assert module.table.pull(ROW).item() == sum(range(64)) / 64


def test_a_rate_that_is_set_by_hand_holds_while_the_schedule_is_constant(team, name, monkeypatch):  # noqa: F811
    monkeypatch.setattr(rates, "CONSTANT_STEPS", 1)
    module, seen = counter(team, name), []
    with team.job(name, 1).worker(0) as worker, team._another() as other:
        optimizer = est.Optimizer(module, worker)
        scheduler = LambdaLR(optimizer, lambda step: [1, 0.5, 0.5, 0.5, 0.25, 0.25, 0.25][step])
        for step in range(6):
            seen.append(add_one(module, optimizer, ROW))
            if step in (3, 4):
                (other.table(name) if step == 3 else module.table).set_optimizer(es.SGD(lr=2**step))
            scheduler.step()
            worker.tick()
    assert [after - before for before, after in zip(seen, seen[1:])] == [1, 0.5, 0.5, 8, 16]


def test_a_replaced_worker_leaves_the_definition_to_its_successor(team, name):  # noqa: F811
    module, job = counter(team, name), team.job(name, 1)
    optimizer = est.Optimizer(module, job.worker(0))
    scheduler = halving(optimizer)
    for _ in range(3):
        add_one(module, optimizer, ROW)
        scheduler.step()
        optimizer.worker.tick()
    with team._another() as other, other.job(name, 1).worker(0):
        team.routing()
    # The first push has changed the definition once, to record the type of its ids.
    assert defined(team, name) == (1, 1)
