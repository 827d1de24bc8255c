"""`est.load` and ``evershardctl run``: reading and removing a run without being its worker."""

import copy
import functools
import itertools
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from test_run import APART, IDS, team, weights  # noqa: F401
from test_run_script_changes import loop, new_model, open_run, stored, train
from torch import nn
from torch_models import ROWS, Net

import evershard as es
import evershard.torch as est
from evershard import ctl
from evershard._local_state.store import Store
from evershard._run.stored import checkpointed

# ruff: noqa: F811


def test_a_read_token_gets_the_layers_of_a_recent_commit_while_the_run_trains(binary):
    def read():
        before = len(history)
        return before, weights(est.load(reader, "run", new_model(1), timeout=60)[1])

    with es.local(1, 1, tls=True, durability="memory") as cluster, ThreadPoolExecutor(1) as pool:
        certs, history = cluster.dir / "certs", []
        reader = es.connect(cluster.endpoints, tls_ca=certs / "ca.crt", token_file=certs / "read.token")
        with reader, open_run(cluster) as run:
            run.after_step(lambda: history.append(weights(run.module[1])))
            loop(run)
            assert torch.equal(stored(reader), weights(run.materialize()))
            loop(run)
            reading = pool.submit(read)
            loop(run, itertools.takewhile(lambda _: not reading.done(), itertools.repeat(IDS)))
        before, layers = reading.result()
        assert any(torch.equal(layers, one) for one in history[before - 1 :])


def test_a_restored_run_and_a_follower_have_the_model_of_their_checkpoint(team, tmp_path):
    url, saved, served = f"file://{tmp_path}", [], new_model(1)
    with es.connect(team.endpoints, namespace=f"{team.namespace}-copy") as follower, open_run(team) as run:
        for at in range(3):
            loop(run) if at < 2 else run.model.load_state_dict(new_model(3).state_dict())
            team.checkpoint(url, f"at-{at}"), saved.append(weights(run.materialize()))
            ctl.run(follower, "checkpoint", "follow", f"--from={url}", f"--from-namespace={team.namespace}", "--once")
            assert torch.equal(weights(est.materialize(est.load(follower, "run", served))), saved[-1])
    changes = es.follow(url, once=True, namespace=team.namespace)
    assert {one.table for one in changes if hasattr(one, "table")} == {"run.0"}
    team.restore(url, "at-0")
    assert torch.equal(stored(team), saved[0])


@pytest.mark.parametrize("device, options", [("cpu", {}), ("meta", APART), ("meta", {"convert": {"unbounded": True}})])
def test_a_checkpoint_becomes_a_plain_model(team, tmp_path, monkeypatch, device, options):
    url, model = f"file://{tmp_path}", new_model(1, device=device)
    expected = train(team, model=new_model(device=device), **options).materialize()
    team.checkpoint(url, "early"), train(team, [IDS] * 3, model=new_model(device=device), **options)
    files = {path: path.stat().st_mtime_ns for path in tmp_path.rglob("*") if path.is_file()}
    monkeypatch.setenv("EVERSHARD_TOKEN", "that-of-another-cluster")
    assert est.load(url, "run", model, checkpoint="early", namespace=team.namespace) is model
    assert type(model[0]) is type(expected[0]) and torch.equal(model(IDS), expected(IDS))
    assert all(one.requires_grad for one in model.parameters()) and not model.training
    assert files == {path: path.stat().st_mtime_ns for path in tmp_path.rglob("*") if path.is_file()}


@pytest.mark.parametrize("unbounded", [True, False])
def test_a_checkpoint_loads_with_the_rows_of_its_export(binary, tmp_path, monkeypatch, unbounded):
    """The checkpoint has expired rows that no scan has reached. The temporary server would evict them at once."""
    url, model = tmp_path.as_uri(), Net()
    options = {"unbounded": unbounded, "initializer": es.Normal(std=0.1), "eviction": es.Eviction(steps_to_live=1)}
    with es.local(1, 1, durability="memory", server_args=["--eviction-interval-ms=0"]) as cluster:
        with open_run(cluster, model=Net(), convert=options) as run:
            initial = run.module.user.table.pull(range(ROWS))
            loop(run, torch.arange(ROWS - 2).view(-1, 1, 3))
        cluster.checkpoint(url, "day")
    exported = {one.table: one for one in es.follow(url, once=True) if isinstance(one, es.RowsChanged)}
    monkeypatch.setattr(checkpointed, "local", functools.partial(es.local, server_args=["--eviction-interval-ms=1"]))
    est.load(url, "run", model, checkpoint="day")

    for path, count in (("user", 5), ("item", ROWS - 2)):
        ids, rows = exported[f"run.{path}"].ids.astype("i8"), exported[f"run.{path}"].rows
        assert len(ids) == count and model.get_submodule(path)(torch.from_numpy(ids)).tolist() == rows.tolist()
    assert not model.user(torch.tensor(0)).any()
    if unbounded:
        assert len(model.item.ids) == ROWS - 2 and model.item.rows is model.history.rows
    else:
        assert model.user.weight[-2:].tolist() == initial[-2:].tolist() and model.item.weight is model.history.weight


def test_rows_that_were_never_written_load_with_their_initial_values(team, tmp_path):
    kinds = [es.Zeros(), es.Constant(0.1), es.Uniform(-0.3, 0.7), es.Normal(0.1, 0.3, seed=2**64 - 3)]
    kinds += [es.TruncatedNormal(low=-1.0), es.Glorot(9, gain=0.3), es.Glorot(9, 2, normal=True)]
    tables = [
        team.create_table(f"run.{dtype}.{at}", 3, es.SGD(), kind, dtype=dtype)
        for at, kind in enumerate(kinds)
        for dtype in ("f32", "bf16")
    ]
    model = nn.ModuleList(est.Embedding(5, table=table) for table in tables)
    with est.Run(team, "run", model) as run:
        for ids in run.batches([torch.tensor([1])]):
            sum(one(ids).sum() for one in model).backward()
            run.optimizer.step()
    team.checkpoint(tmp_path.as_uri(), "day")
    loaded = nn.ModuleList(nn.Embedding(5, 3, device="meta") for _ in tables)
    est.load(tmp_path.as_uri(), "run", loaded, checkpoint="day", namespace=team.namespace)
    assert [one.weight.tolist() for one in loaded] == [table.pull(range(5)).tolist() for table in tables]


def test_a_checkpoint_fills_tied_dense_layers_and_their_buffers(team, tmp_path):
    def build():
        model = new_model(dim=3).insert(1, nn.BatchNorm1d(3)).insert(2, nn.Linear(3, 3)).insert(3, nn.Linear(3, 3))
        model[3].weight = model[2].weight
        return model

    expected = train(team, model=build(), **APART).materialize().state_dict()
    team.checkpoint(tmp_path.as_uri(), "day")
    loaded = est.load(tmp_path.as_uri(), "run", build(), checkpoint="day", namespace=team.namespace)
    assert expected["1.num_batches_tracked"] == 2
    torch.testing.assert_close(loaded.state_dict(), expected, rtol=0, atol=0)


@pytest.mark.parametrize(
    "embedding, match",
    [(nn.Embedding(5, 3), "has 5 rows"), (nn.Embedding(len(IDS), 2), "has dim 3"), (nn.Identity(), "no embedding")],
)
def test_another_model_is_refused_and_stays_unchanged(team, tmp_path, embedding, match):
    train(team), team.checkpoint(tmp_path.as_uri(), "day")
    model = nn.Sequential(embedding, nn.Linear(3, 1))
    before = copy.deepcopy(model.state_dict())
    with pytest.raises(ValueError, match=match):
        est.load(tmp_path.as_uri(), "run", model, checkpoint="day", namespace=team.namespace)
    torch.testing.assert_close(model.state_dict(), before, rtol=0, atol=0)


def test_a_checkpoint_without_the_runs_layers_is_refused(team, tmp_path, monkeypatch):
    url = f"file://{tmp_path}/saved"
    run = train(team)
    monkeypatch.setattr(Store, "upload", lambda *_: None)
    train(team, [IDS] * 3, directory=tmp_path, mirror=False, resident=False), team.checkpoint(url, "late")
    for source, name, model, error, match in (
        (url, "run", new_model(), es.LocalStateLost, "is incomplete"),
        (url, "other", new_model(), es.UnknownJob, "has no run 'other'"),
        (url, "run", run.module, ValueError, "pass a new one"),
        (team, "run", new_model(), TypeError, "either a cluster, or a URL"),
    ):
        with pytest.raises(error, match=match):
            est.load(source, name, model, checkpoint="late", namespace=team.namespace)


def test_a_loaded_model_cannot_change_its_run(team):
    expected, model = weights(train(team).materialize()), est.load(team, "run", new_model(1, device="meta"))
    assert not model.training
    model.train().requires_grad_()(IDS).sum().backward()
    state = new_model().state_dict()
    for write in (lambda: model.load_state_dict(state), model[0].weight.data.zero_, lambda: est.Optimizer(model)):
        with pytest.raises(RuntimeError, match="read-only"):
            write()
    assert torch.equal(stored(team), expected)


def test_what_cannot_be_read_raises(team, tmp_path, monkeypatch):
    with pytest.raises(es.UnknownJob):
        stored(team)
    with open_run(team), pytest.raises(es.LocalStateLost, match="no step yet"):
        stored(team)
    train(team)
    with pytest.raises(ValueError, match=r"'2\.bias' is absent"):
        est.load(team, "run", new_model().append(torch.nn.Linear(1, 1)))
    monkeypatch.setattr(Store, "upload", lambda *_: None)
    train(team, [IDS] * 3, directory=tmp_path, mirror=False, resident=False)
    with pytest.raises(es.LocalStateLost, match="without uploading"):
        stored(team)


def test_other_readers_raise_and_leave_the_trainer_alone(team):
    with open_run(team) as run:
        loop(run)
        with es.connect(team.endpoints, namespace=team.namespace) as other, torch.no_grad():
            with pytest.raises(RuntimeError, match="without a loop"), open_run(other) as opened:
                opened.model(IDS)
            with pytest.raises(RuntimeError, match=r"evershard\.torch\.load"):
                est.convert(new_model(), other, name="run")(IDS)
        with es.connect(team.endpoints, namespace=team.namespace) as other, torch.no_grad():
            model = est.convert(new_model(), other, name="run")
            model[1].load_state_dict(copy.deepcopy(run.module[1].state_dict()))
            assert torch.equal(model(IDS), run.model(IDS))
        loop(run)
    assert run.step == 4


def test_runs_are_listed_and_removed(team):
    team.create_table("run.other", 1), train(team, name="run.2")
    with open_run(team, stage="monday") as run:
        loop(run)
        runs = ctl.run(team, "run", "list")["runs"]
        assert [[one[key] for key in ("name", "state", "stage", "tables")] for one in runs] == [
            ["run", "running", "monday", ["run.0"]],
            ["run.2", "finished", None, ["run.2.0"]],
        ]
        with pytest.raises(es.EvershardError, match="has live workers"):
            ctl.run(team, "run", "remove", "run", "--yes")
    before = set(team.tables())
    ctl.run(team, "run", "remove", "run", "--yes")
    assert before - set(team.tables()) == {"run.0", "evershard.state.run"}
    assert [job["name"] for job in team.jobs()] == ["run.2"]
    train(team, name="user", model=est.Embedding(table=team.table("run.2.0")), rule=None, local=None)
    assert ctl.run(team, "run", "remove", "run.2", "--yes")["kept"] == ["run.2.0"] and "run.2.0" in team.tables()
