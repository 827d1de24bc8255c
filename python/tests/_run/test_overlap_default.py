"""Overlap is the default of stepwise runs where it gains, and a program that does not ask for it keeps its results."""

import functools
import multiprocessing
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from test_run import team  # noqa: F401
from test_torch_overlap import ROW, add_one, patient, waits  # noqa: F401
from test_torch_pipeline import counter
from torch import nn
from torch_models import on_ranks

import evershard as es
import evershard.torch as est
from evershard._local_state.mirror import Mirror
from evershard._torch.pull import ahead
from evershard._torch.pull.ahead import AHEAD_FLOATS_MIN
from evershard.job import step_of

pytestmark = pytest.mark.usefixtures("patient")
stepwise_run = functools.partial(est.Run, resident=False)


def clock_of(cluster, name):
    """Another connection's status does not wait for a commit."""
    with cluster._another() as other:
        return other.job(name, 1).describe()["workers"][0]["clock"]


@pytest.mark.parametrize(
    ("options", "overlaps"),
    [({}, True), ({"overlap": False}, False), ({"staleness": 1}, False), ({"distributed": False}, False)],
)
def test_a_run_overlaps_unless_its_workers_are_independent(team, name, tmp_path, options, overlaps):  # noqa: F811
    lags = []
    with stepwise_run(team, name, counter(team, name), directory=tmp_path, **options) as run:
        for ids in run.batches([ROW] * 4):
            lags.append(run.step - clock_of(team, name))
            add_one(run.model, run.optimizer, ids)
    assert lags == [0, 0, overlaps, overlaps]


@pytest.mark.parametrize(("workers", "extra"), [(1, "resume"), (1, "dense"), (1, None), (2, None)])
def test_a_pipeline_overlaps_only_if_its_lookups_need_not_wait(small, name, tmp_path, workers, extra):
    def work(rank):
        module = counter(small, name)
        model, behind = nn.Sequential(module, nn.Linear(1, 1)), []
        if extra == "dense":
            est.DenseParameters(model[1], small, f"{name}-dense", optimizer=es.SGD(lr=1))
        else:
            model[1].requires_grad_(False)
        with small.job(name, workers).worker(rank) as worker:
            optimizer = est.Optimizer(model, worker)
            if extra:
                est.resume(worker, model, optimizer, directory=tmp_path)
            for ids in est.pipeline(model, [ROW] * 3):
                add_one(module, optimizer, ids)
                worker.tick()
                behind.append(not step_of(worker).queue.is_idle)
        return behind[-1]

    assert on_ranks(workers, work) == [extra == "resume"] * workers


@pytest.mark.parametrize("user", ["connection", "thread", "module", "fork"])
def test_the_whole_process_reads_and_writes_after_the_last_step(team, name, tmp_path, user):  # noqa: F811
    def double(table):
        table.assign([0], 2 * table.pull([0]))

    module, seen = counter(team, name), []
    with stepwise_run(team, name, module, directory=tmp_path) as run, team._another() as other:
        table = other.table(name)
        reader = est.Embedding(table=table)
        for ids in run.batches([ROW] * 4):
            if user == "connection":
                double(table)
            elif user == "thread":
                with ThreadPoolExecutor(1) as pool:
                    pool.submit(double, module.table).result(60)
            elif user == "module":
                with torch.no_grad():
                    doubled = 2 * reader(ROW)
                module.table.assign([0], doubled)
            else:
                child = multiprocessing.get_context("fork").Process(target=double, args=(table,))
                child.start()
                child.join(60)
            seen.append(add_one(run.model, run.optimizer, ids))
    assert seen == [0, 2, 6, 14]


def fail_third_commit(monkeypatch, job):
    def send(mirror, run, clock, is_behind=False):
        if clock == 3 and mirror._store.job == job:
            raise ZeroDivisionError
        original(mirror, run, clock, is_behind)

    original = Mirror.send
    monkeypatch.setattr(Mirror, "send", send)


def test_a_loop_that_skips_failed_batches_ends_with_a_failed_commit(team, name, tmp_path, monkeypatch):  # noqa: F811
    fail_third_commit(monkeypatch, name)
    skipped = []
    with pytest.raises(ZeroDivisionError), stepwise_run(team, name, counter(team, name), directory=tmp_path) as run:
        for ids in run.batches([ROW] * 9):
            try:
                add_one(run.model, run.optimizer, ids)
            except Exception:
                skipped.append(run.batch)
    assert skipped == [3]


def test_a_failed_commit_spares_the_lookups_of_another_thread(team, name, tmp_path, monkeypatch):  # noqa: F811
    def look_up():
        with torch.no_grad():
            seen.append(unrelated(ROW).item())

    fail_third_commit(monkeypatch, name)
    unrelated, seen = counter(team, f"{name}-unrelated"), []
    with pytest.raises(ZeroDivisionError), stepwise_run(team, name, counter(team, name), directory=tmp_path) as run:
        for ids in run.batches([ROW] * 4):
            if run.step == 3:
                queue = step_of(run.optimizer.worker).queue
                queue.release_commit()
                queue.thread.join(60)
                thread = threading.Thread(target=look_up)
                thread.start()
                thread.join(60)
            add_one(run.model, run.optimizer, ids)
    assert seen == [0]


@pytest.mark.parametrize("is_in_loop", [False, True])
def test_an_exception_between_steps_leaves_the_layers_alone(team, name, tmp_path, is_in_loop):  # noqa: F811
    model = nn.Sequential(nn.Embedding(1, 1), nn.Linear(1, 1))
    with (
        pytest.raises(KeyError),
        stepwise_run(team, name, model, es.SGD(lr=1), local=torch.optim.SGD, directory=tmp_path) as run,
    ):
        for ids in run.batches([ROW] * 4):
            if is_in_loop and run.step == 3:
                nn.init.constant_(model[1].bias, 7)
                raise KeyError
            add_one(run.model, run.optimizer, ids)
        nn.init.constant_(model[1].bias, 7)
        raise KeyError
    assert run.materialize()[1].bias.item() == 7


def test_only_large_batches_are_pulled_ahead(team, name, tmp_path, monkeypatch):  # noqa: F811
    monkeypatch.setattr(ahead, "AHEAD_FLOATS_MIN", AHEAD_FLOATS_MIN)
    sizes, are_ahead = [4] * 4 + [1000] * 3 + [4] * 3, []
    expected = torch.zeros(1000, 1)
    with stepwise_run(team, name, counter(team, name), directory=tmp_path) as run:
        for ids in run.batches([torch.arange(size) for size in sizes]):
            are_ahead.append(ahead.engine_of(team).current.task is not None)
            rows = run.model(ids)
            assert torch.equal(rows, expected[ids])
            (-rows).sum().backward()
            run.optimizer.step()
            run.optimizer.zero_grad()
            expected[ids] += 1
    assert are_ahead == [False] * 5 + [True] * 4 + [False]
    assert waits() == 1


def test_an_exception_undoes_a_load_after_an_overlapped_step(team, name, tmp_path):  # noqa: F811
    model = nn.Sequential(nn.Embedding(1, 1), nn.Linear(1, 1))
    initial = {key: value.clone() for key, value in model.state_dict().items()}
    run = stepwise_run(team, name, model, es.SGD(lr=1), local=torch.optim.SGD, directory=tmp_path)
    with pytest.raises(KeyError), run:
        for ids in run.batches([ROW] * 4):
            if run.step == 3:
                committed = run.materialize().state_dict()
                model.load_state_dict(initial)
                raise KeyError
            add_one(run.model, run.optimizer, ids)
    torch.testing.assert_close(run.materialize().state_dict(), committed, rtol=0, atol=0)
