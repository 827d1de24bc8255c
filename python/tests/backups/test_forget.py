"""`forget` removes rows from a run and all its copies, nothing brings them back, and `erase` takes their bytes."""

import copy
import json
import subprocess
import threading
from pathlib import Path

import numpy as np
import pytest
import torch
from daily_models import ROWS, Crash, Day, Model, open_run, step, train
from safetensors.numpy import load_file
from teams import eventually
from test_follow import Store
from test_run import team  # noqa: F401
from test_run_writes import killed

import evershard as es
import evershard.torch as est
from evershard import ctl

# ruff: noqa: F811
FIRST, SECOND = Day(1), Day(2)
TABLE = "daily.tables.user"
#: The first day trains it, and the second does not.
USER = next(one for one in torch.cat(FIRST.batches()).tolist() if one not in torch.cat(SECOND.batches()))


def row_of(cluster, table=TABLE, user=USER):
    """None if there is none."""
    rows, exists = cluster.table(table).pull([user], return_exists=True)
    return rows[0].tobytes() if exists[0] else None


def files_with(folder, data):
    return [path for path in Path(folder).rglob("*") if path.is_file() and data in path.read_bytes()]


@pytest.fixture
def url(tmp_path):
    return (tmp_path / "checkpoints").as_uri()


@pytest.fixture
def private(team, url):
    """The user's row in the checkpoints day-1 and day-2."""
    for day in (FIRST, SECOND):
        train(team, day)
        team.checkpoint(url, f"day-{day.number}")
    return row_of(team)


def test_no_copy_keeps_the_row_and_no_return_brings_it_back(team, url, private, tmp_path):
    others = np.delete(team.table(TABLE).pull(range(ROWS)), USER, 0)
    team.fork("daily", "trial", checkpoint="day-1", url=url)
    team.fork("daily", "abroad", checkpoint="day-1", url=url, namespace=f"{team.namespace}-b")
    train(team, FIRST, fresh=True)
    store = Store()
    store.take(es.follow(url, once=True, namespace=team.namespace))
    assert store.tables[TABLE][USER] == private

    done = team.forget(TABLE, [USER])
    assert len(done["tables"]) == 4 and url in done["targets"]
    with es.connect(team.endpoints, namespace=f"{team.namespace}-b") as abroad:
        assert [row_of(team), row_of(team, "trial.tables.user"), row_of(abroad, "abroad.tables.user")] == [None] * 3
    taken = store.take(es.follow(url, store.token, once=True, namespace=team.namespace))
    assert USER not in store.tables[TABLE] and not any(isinstance(one, es.TableReset) for one in taken)

    team.bring_back("daily")
    assert row_of(team) is None
    team.rewind("daily", checkpoint="day-1", url=url)
    assert row_of(team) is None
    team.fork("daily", "later", checkpoint="day-2", url=url)
    assert row_of(team, "later.tables.user") is None
    team.restore(url, "day-2", tables=[TABLE])
    assert row_of(team) is None and (np.delete(team.table(TABLE).pull(range(ROWS)), USER, 0) == others).all()

    model = est.load(url, "daily", Model(SECOND), checkpoint="day-2", namespace=team.namespace)
    assert model.tables["user"].weight[USER].detach().numpy().tobytes() != private
    options = [f"--from={url}", f"--out={tmp_path / 'out'}", f"--table={TABLE}", "--format=safetensors"]
    ctl.run(team, "checkpoint", "export", "day-2", *options)
    exported = [array for path in (tmp_path / "out").glob("*.safetensors") for array in load_file(path).values()]
    assert exported and all(len(array) == ROWS - 1 and private not in array.tobytes() for array in exported)


def keep_the_best(cluster):
    """The run keeps its best state, and each start of the finished day loads that again."""
    with open_run(cluster, FIRST) as run:
        best = None
        for _ in run.epochs(1, data=FIRST.batches()):
            for ids in run.batches(FIRST.batches()):
                step(run.model, [run.optimizer], ids)
            best = copy.deepcopy(run.module.state_dict())
        run.module.load_state_dict(best)


def test_a_new_cluster_learns_it_from_the_target(binary, team, url):
    keep_the_best(team)
    private = row_of(team)
    team.checkpoint(url, "day-1")
    team.forget(TABLE, [USER])
    with es.local(1, 3, durability="memory") as new, es.connect(new.endpoints, namespace=team.namespace) as other:
        other.restore(url, "day-1")
        assert row_of(other) is None
        for cluster in (team, other):
            # A load spares a row that is absent anyway.
            cluster.table(TABLE).assign([USER], np.ones((1, 4)))
            keep_the_best(cluster)
            assert row_of(cluster) != private


def test_a_finished_day_that_starts_again_undoes_no_plain_removal(team):
    keep_the_best(team)
    team.table(TABLE).remove([USER])
    for _ in range(2):
        keep_the_best(team)
        assert row_of(team) is None and team.table(TABLE).size() == ROWS - 1


def test_a_row_that_is_trained_again_stays_through_restores_loads_and_erasures(team, url, private, tmp_path):
    team.forget(TABLE, [USER])
    with open_run(team, Day(3)) as run:
        for ids in run.batches([torch.tensor([USER])] * 2):
            if run.step == 7:
                state, anew = copy.deepcopy(run.module.state_dict()), row_of(team)
            step(run.model, [run.optimizer], ids)
        assert row_of(team) != anew
        run.module.load_state_dict(state)
    assert row_of(team) == anew
    team.checkpoint(url, "day-3")
    assert files_with(tmp_path / "checkpoints", private)

    erased = team.erase(url)
    assert erased["complete"] and erased["rewritten"][:2] == ["day-1", "day-2"]
    assert any("daily" in one["place"] for one in erased["remaining"])
    assert not files_with(tmp_path / "checkpoints", private)
    assert team.erase(url)["rewritten"] == []
    for checkpoint, expected in [("day-1", None), ("day-3", anew), ("day-2", None)]:
        assert not ctl.run(team, "checkpoint", "verify", checkpoint, f"--from={url}")["problems"]
        team.restore(url, checkpoint)
        assert row_of(team) == expected


def test_a_restart_that_undoes_a_load_leaves_the_row_out(team, private, monkeypatch):
    with killed(monkeypatch), open_run(team, Day(3)) as run:
        for _ in run.batches(SECOND.batches()):
            run.module.load_state_dict(Model(FIRST).state_dict())
            raise Crash
    team.forget(TABLE, [USER])
    with open_run(team, Day(3)) as run:
        for _ in run.batches(SECOND.batches()):
            break
    assert row_of(team) is None


@pytest.mark.parametrize("resident", [True, False])
def test_a_hundred_thousand_ids_leave_a_run_that_trains(team, resident):
    convert = {"unbounded": True, "initializer": es.Normal()}
    ids, is_done = np.arange(100_000) * 7919 - 5_000_000, threading.Event()
    batches = [torch.tensor([1, 2])] * 100_000

    def forget():
        try:
            other.forget(TABLE, ids)
        finally:
            is_done.set()

    with es.connect(team.endpoints, namespace=team.namespace) as other:
        with open_run(team, Day(1, convert=convert), resident=resident, harmless=["*"]) as run:
            other.table(TABLE).assign(ids, np.ones((len(ids), 4)))
            thread = threading.Thread(target=forget)
            for batch in run.batches(batches):
                if run.step == 2:
                    thread.start()
                step(run.model, [run.optimizer], torch.from_numpy(ids[:9]) if run.step < 2 else batch)
                if is_done.is_set():
                    break
            thread.join()
        assert sorted(team.table(TABLE).export()[0].tolist()) == [1, 2]


def test_an_erasure_can_be_killed_at_any_point(binary, team, url, tmp_path):
    table = team.create_table("items", 64, initializer=es.Normal())
    rows = np.random.default_rng(0).normal(size=(4000, 64)).astype(np.float32)
    for number in range(6):
        table.assign(np.arange(number, 4000, number + 1), rows[number :: number + 1])
        team.checkpoint(url, f"c{number}")
    team.forget("items", [59])
    words = ["checkpoint", "erase", "--from", url, "--namespace", team.namespace]
    command = [Path(binary).with_name("evershardctl"), *words]
    folder = tmp_path / "checkpoints"
    for attempt in range(3):
        before = {path: path.read_bytes() for path in folder.rglob("manifests/*.json")}
        with subprocess.Popen(command, stdout=subprocess.DEVNULL) as process:
            while process.poll() is None and all(path.read_bytes() == data for path, data in before.items()):
                pass
            process.kill()
        assert process.returncode in (0, -9) and (attempt or process.returncode)
        for number in range(6):
            assert not ctl.run(team, "checkpoint", "verify", f"c{number}", f"--from={url}")["problems"]
        # They would expire after some minutes.
        for marker in [*folder.rglob("writing/*"), *folder.rglob("pruning/*")]:
            marker.unlink()
    assert team.erase(url)["complete"] and not files_with(folder, rows[59].tobytes())
    team.restore(url, "c5")
    assert team.table("items").size() == 3999


def test_a_running_serving_copy_drops_the_row_without_a_checkpoint(binary, team, url, private):
    words = ["checkpoint", "follow", "--from", url, "--from-namespace", team.namespace, "--output", "json"]
    command = [Path(binary).with_name("evershardctl"), "--endpoints", ",".join(team.endpoints), *words]
    serving = es.connect(team.endpoints, namespace=f"{team.namespace}-s")
    with serving, subprocess.Popen([*command, "--namespace", serving.namespace], stdout=subprocess.PIPE) as process:
        try:
            assert json.loads(process.stdout.readline())["checkpoint"] == "day-2" and row_of(serving) == private
            team.forget(TABLE, [USER])
            eventually(lambda: row_of(serving) is None)
        finally:
            process.kill()


def test_what_is_no_table_of_rows_is_refused(team):
    team.create_tensor("dense", (3, 3))
    for table, message in [("absent", "there is no table"), ("dense", "dense tensor")]:
        with pytest.raises(es.EvershardError, match=message):
            team.forget(table, [1])
    with pytest.raises(TypeError):
        team.forget("dense", ["user-7"])
