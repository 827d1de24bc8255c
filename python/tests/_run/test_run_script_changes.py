"""A run whose script changes: other data or settings, stages, warm starts, loaded weights and refusals."""

import contextlib
import copy
import functools
import random
import sys
import threading
import warnings

import pytest
import torch
from test_run import APART, IDS, ROWS, RULE, Crash, sgd, team, weights  # noqa: F401
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler

import evershard as es
import evershard.torch as est
from evershard import ctl
from evershard._local_state.table import MARKS, StateTable
from evershard._run.loop.script_changes import ScriptChanges
from evershard._run.stored.journal import Journal

# ruff: noqa: F811


def new_model(seed=0, dim=3, device="cpu"):
    torch.manual_seed(seed)
    return nn.Sequential(nn.Embedding(ROWS, dim, device=device), nn.Linear(dim, 1))


def open_run(cluster, name="run", model=None, rule=RULE, **options):
    return est.Run(cluster, name, model or new_model(), rule, **{"local": sgd, **options})


def loop(run, data=(IDS, IDS), crash_at=None):
    for ids in run.batches(data):
        run.model(ids).pow(2).mean().backward()
        # Before the step, so that both kinds of run continue with this batch.
        if run.step + 1 == crash_at:
            raise Crash
        run.optimizer.step(), run.optimizer.zero_grad()


def train(cluster, data=(IDS, IDS), crash_at=None, **options):
    with contextlib.suppress(Crash), open_run(cluster, **options) as run:
        loop(run, data, crash_at)
    return run


def stored(cluster, name="run"):
    return weights(est.materialize(est.load(cluster, name, new_model(9))))


@pytest.mark.parametrize("crash_at", [3, None])
@pytest.mark.parametrize(
    "data, match",
    [
        (DataLoader(IDS.flip(0), 4), r"checksum of batch 0 was \w{8} and is now \w{8}"),
        (DataLoader(IDS, 2), "batch size was 4 and is now 2"),
        (DataLoader(IDS[:16], 4), "number of batches was 6 and is now 4"),
        ([IDS[:4]] * 6, "checksum of batch [15] was"),
    ],
)
def test_other_data_stops_with_both_values(team, data, match, crash_at):
    train(team, DataLoader(IDS, 4), crash_at)
    with pytest.raises(es.InexactRestart, match=match):
        train(team, data)


class Shuffled:
    """Has an unseeded order for each epoch. A loaded state applies to its next pass only."""

    def __init__(self, ids, noise=0):
        self.ids, self.noise, self.is_loaded = ids, noise, False
        self.seed, self.at = random.SystemRandom().getrandbits(30), 0

    def __iter__(self):
        if not self.is_loaded:
            self.seed, self.at = self.seed + 1, 0
        self.is_loaded = False
        for part in torch.randperm(ROWS, generator=torch.Generator().manual_seed(self.seed)).view(2, -1)[self.at :]:
            self.at += 1
            yield (self.ids[part] + self.noise * torch.tensor(random.SystemRandom().choices(range(9), k=12))) % ROWS

    def state_dict(self):
        return {"seed": self.seed, "at": self.at}

    def load_state_dict(self, state):
        vars(self).update(state, is_loaded=True)


def of_torchdata(ids, **options):
    warnings.filterwarnings("ignore", module="torch")
    return pytest.importorskip("torchdata.stateful_dataloader").StatefulDataLoader(ids, 12, shuffle=True, **options)


def two_epochs(cluster, data, crash_at=None, **options):
    with contextlib.suppress(Crash), open_run(cluster, **options) as run:
        for _ in run.epochs(2):
            loop(run, data, crash_at)


@pytest.mark.parametrize("make", [Shuffled, of_torchdata])
@pytest.mark.parametrize("crash_at", [2, 4])
def test_a_loader_with_a_state_stops_only_for_other_data(team, make, crash_at):
    two_epochs(team, make(IDS), crash_at), two_epochs(team, make(IDS), crash_at)
    with pytest.raises(es.InexactRestart, match=r"checksum of (batch 0|the data) was \w{8} and is now \w{8}"):
        two_epochs(team, make(IDS.flip(0)))


def test_a_loader_with_a_state_and_random_batches_is_not_taken_for_other_data(team):
    two_epochs(team, Shuffled(IDS, noise=1), 4)
    with pytest.raises(es.InexactRestart, match="does not determine its next batches"):
        two_epochs(team, Shuffled(IDS, noise=1))
    two_epochs(team, Shuffled(IDS, noise=1), accept=["order", "ids"])
    assert team.jobs()[0]["workers"][0]["state"] == "done"


class Cursor:
    """Its length is what is left of its pass. With `drops`, a loaded state loses a batch, like a shuffle buffer."""

    def __init__(self, ids, drops=False, handle=None):
        self.batches, self.at, self.drops, self.handle = ids.split(4), 0, drops, handle

    def __len__(self):
        return len(self.batches) - self.at

    def __iter__(self):
        while len(self):
            self.at += 1
            yield self.batches[self.at - 1]
        self.at = 0

    def state_dict(self):
        return {"at": self.at}

    def load_state_dict(self, state):
        self.at = state["at"] + (self.drops and state["at"] > 0)


def in_order(ids):
    return type(of_torchdata(ids))(ids, 4)


@pytest.mark.parametrize("make, crash_at", [(Cursor, 4), (in_order, 4), (in_order, None)])
def test_a_loader_with_a_state_is_compared_beyond_its_first_batch(team, make, crash_at, capsys):
    train(team, make(IDS), 3), train(team, make(IDS), crash_at), train(team, make(IDS), crash_at)
    assert "cannot compare" not in capsys.readouterr().err
    for ids, match in ((IDS.clamp(max=4), "checksum of batch [25] was"), (IDS[:20], "batches was 6 and is now 5")):
        with pytest.raises(es.InexactRestart, match=match):
            train(team, make(ids), crash_at)


@pytest.mark.parametrize("options, why", [({"drops": True}, "not determine"), ({"handle": threading.Lock()}, "lock")])
def test_a_comparison_that_gives_up_says_so(team, options, why, capsys):
    train(team, Cursor(IDS, **options), 4)
    with pytest.raises(es.InexactRestart, match="shuffle buffer") if "drops" in options else contextlib.nullcontext():
        train(team, Cursor(IDS, **options), 4)
    assert why in capsys.readouterr().err.partition("cannot compare the last batch")[2]
    with pytest.raises(es.InexactRestart, match="batches was 6 and is now 5"):
        train(team, Cursor(IDS[:20], **options))


def test_a_finished_run_refuses_data_that_it_cannot_compare(team):
    def day(ids, **options):
        with open_run(team, **options) as run:
            for _ in run.epochs(2):
                loop(run, list(ids.split(12)))

    day(IDS, launch_id="first")
    day(IDS, launch_id="first")
    with pytest.raises(es.InexactRestart, match=r"whether this start has new data.*run\.epochs\(data=loader\)"):
        day(IDS // 2, launch_id="second")
    assert team.jobs()[0]["workers"][0]["state"] == "done"
    day(IDS, accept=["data"])


def test_a_load_without_a_loop_raises_unless_the_run_has_its_rows(team):
    trained = train(team).materialize().state_dict()
    with open_run(team) as run:
        run.module.load_state_dict(trained)
    with pytest.raises(es.Conflict, match="has changed no rows"), open_run(team) as run:
        run.module.load_state_dict(new_model(1).state_dict())


@pytest.mark.parametrize(
    "make",
    [
        lambda ids: list(ids.split(12)),
        lambda ids: DataLoader(ids, 12, shuffle=True),
        lambda ids: DataLoader(ids, 12, sampler=DistributedSampler(ids, 1, 0)),
        of_torchdata,
    ],
)
def test_finished_epochs_compare_the_data_that_they_are_given(team, make, capsys):
    def day(ids, seed, **options):
        with open_run(team, model=new_model(seed), **options) as run:
            data = make(ids)
            for _ in run.epochs(2, data=data):
                if isinstance(data, list):
                    data[0] = data[0].roll(1)
                loop(run, data)
        return run.step

    assert day(IDS, 0) == day(IDS, 1) == 4 and "compare" not in capsys.readouterr().err
    for ids, match in ((IDS.flip(0), "checksum of batch 0 was"), (IDS.repeat(2), "batches was 2 and is now 4")):
        with pytest.raises(es.InexactRestart, match=match):
            day(ids, 0)
    assert day(IDS[:12], 0, stage="next") == 6


def test_other_settings_stop_until_a_stage_applies_them(team, capsys):
    slow = {"local": functools.partial(torch.optim.SGD, lr=0.01), "rule": es.SGD(lr=0.01)}
    train(team, crash_at=2)
    with pytest.raises(es.InexactRestart, match=r"lr of group 1 of run.optimizer was 0.1 and is now 0.01"):
        train(team, local=slow["local"])
    assert train(team, local=slow["local"], accept=["settings"]).optimizer.param_groups[1]["lr"] == 0.1
    assert capsys.readouterr().err.endswith("and accepts that\nrun 'run' continues at step 1, after batch 1 of 2\n")
    with pytest.raises(es.Conflict, match=r"fresh=True\. A new stage="):
        train(team, **slow)
    with pytest.raises(es.Conflict, match="would lose trained weights"):
        train(team, stage="slow", model=new_model(dim=4), **slow)
    assert [train(team, stage=stage, **slow).step for stage in ("slow", "slow", "last")] == [4, 4, 6]
    assert "nothing left to train at step 4" in capsys.readouterr().err
    for stage in ("slow", None):
        with pytest.raises(es.Conflict, match="is in stage 'last'"):
            open_run(team, stage=stage, **slow)


def test_a_script_that_ends_before_its_resume_point_raises_each_time(team):
    with contextlib.suppress(Crash), open_run(team) as run:
        loop(run), loop(run, crash_at=4)
    for _ in range(2):
        with pytest.raises(es.InexactRestart, match="ended before that point"):
            train(team)


@pytest.mark.parametrize(("resident", "crash_at", "kept"), [(None, 1, 0), (None, 3, 1), (False, 1, 0), (False, 3, 2)])
def test_an_exception_returns_the_layers_to_the_last_commit(team, resident, crash_at, kept):
    expected = train(team, [IDS] * kept, name="calm").materialize()
    with pytest.raises(Crash), open_run(team, resident=resident) as run:
        for ids in run.batches([IDS] * 4):
            run.model(ids).pow(2).mean().backward()
            run.optimizer.step(), run.optimizer.zero_grad()
            if run.step == crash_at:
                raise Crash
    assert torch.equal(weights(run.materialize()), weights(expected))


@pytest.mark.parametrize("has_ended", [False, True])
def test_an_interrupted_commit_leaves_whole_steps(team, monkeypatch, has_ended):
    def interrupted(worker, cursor=b""):
        is_second = (worker.job.name, worker.clock) == ("run", 1)
        if has_ended or not is_second:
            tick(worker, cursor)
        if is_second:
            raise Crash

    expected, tick = train(team, [IDS] * (1 + has_ended), name="calm").materialize(), es.Worker.tick
    monkeypatch.setattr(es.Worker, "tick", interrupted)
    assert torch.equal(weights(train(team).materialize()), weights(expected))


def test_a_restart_undoes_a_load_that_a_kill_has_left(team, monkeypatch):
    expected = weights(train(team).materialize())
    with monkeypatch.context() as patch, contextlib.suppress(Crash), open_run(team) as run:
        loop(run), run.model.load_state_dict(new_model(1).state_dict())
        patch.setattr(Journal, "undo", lambda self: None)
        raise Crash
    assert torch.equal(stored(team), weights(new_model(1)))
    assert torch.equal(weights(train(team).materialize()), expected) and torch.equal(stored(team), expected)
    assert team.table("evershard.state.run").size() <= 5, "the saved rows are removed"


@pytest.mark.parametrize("ending", ["exit", "outside"])
def test_the_last_load_is_kept(team, ending):
    with contextlib.suppress(SystemExit), open_run(team) as run:
        first = copy.deepcopy(run.model.state_dict())
        loop(run)
        if ending == "exit":
            run.model.load_state_dict(first), sys.exit()
    if ending == "outside":
        run.model.load_state_dict(first)
    assert torch.equal(weights(train(team).materialize()), weights(new_model()))


@pytest.mark.parametrize("workers", [1, 2])
def test_an_independent_worker_loads_no_rows_without_their_layers(team, workers):
    with open_run(team, rank=0, workers=workers, **{**APART, "staleness": None}) as run:
        first = copy.deepcopy(run.model.state_dict())
        loop(run)
        trained = weights(run.materialize())
        for state in (first, new_model(1).state_dict()):
            with pytest.raises(RuntimeError, match=r"changed nothing.*dense="):
                run.model.load_state_dict(state)
        if workers > 1:
            with pytest.raises(RuntimeError, match="other independent workers"):
                run.model[0].load_state_dict(run.model[0].state_dict())
    assert torch.equal(stored(team), trained)


def test_a_load_spares_rows_that_independent_workers_train(team):
    rows, options = new_model(1)[0].state_dict(), {**APART, "staleness": None, "workers": 2}
    with es.connect(team.endpoints, namespace=team.namespace) as own, open_run(own, rank=1, **options) as late:
        with open_run(team, rank=0, **options) as run:
            run.model[0].load_state_dict(rows), loop(run)
            trained = run.materialize()[0].weight
            with pytest.raises(RuntimeError, match=r"start_from=.*table\.assign"):
                run.model[0].load_state_dict(rows)
        late.model[0].load_state_dict(rows)
        assert torch.equal(late.materialize()[0].weight, trained)


def test_a_crash_undoes_the_load_of_the_only_independent_worker(team):
    with contextlib.suppress(Crash), open_run(team, **APART) as run:
        loop(run)
        trained = weights(run.materialize())
        run.model[0].load_state_dict(new_model(1)[0].state_dict())
        assert torch.equal(run.materialize()[0].weight, new_model(1)[0].weight)
        raise Crash
    assert torch.equal(weights(train(team, **APART).materialize()), trained)


@pytest.mark.parametrize("mode", [{}, {"staleness": 0, "distributed": False}])
def test_batch_norm_counts_beyond_the_integers_of_float32(team, mode):
    def aged():
        model = new_model().append(nn.BatchNorm1d(1))
        model[2].num_batches_tracked += 2**24 - 2
        return model

    for name, steps, total, source in (("run", 5, 3, None), ("run", 7, 5, None), ("copy", 2, 7, "run")):
        run = train(team, [IDS] * steps, name=name, model=aged(), start_from=source, **{**APART, **mode})
        for model in (run.module, est.load(team, name, aged())):
            assert est.materialize(model)[2].num_batches_tracked.item() == 2**24 + total
        if name == "copy":
            ctl.run(team, "run", "remove", name, "--yes")
    assert not [one for one in team.tables() if "copy" in one]


@pytest.mark.parametrize("source", [{}, APART])
@pytest.mark.parametrize("target", [{}, APART, {"convert": {"unbounded": True}}])
def test_a_run_starts_from_a_copy_of_another_once(team, source, target):
    first = train(team, name="first", **source).materialize()
    with open_run(team, model=new_model(1, device="meta"), start_from="first", **target) as run:
        torch.testing.assert_close(run.model(IDS), first(IDS))
        loop(run)
    trained = run.materialize()(IDS)
    assert torch.equal(stored(team, "first"), weights(first)) and not torch.equal(trained, first(IDS))
    train(team, model=new_model(device="meta"), start_from="removed", **target)
    torch.testing.assert_close(est.load(team, "run", new_model(2))(IDS), trained)


def test_a_bad_source_discards_nothing(team):
    expected = weights(train(team).materialize())
    with open_run(team, "live") as live:
        loop(live)
        wide = new_model(dim=4).state_dict()
        for source, error in (("live", es.Conflict), ("absent", es.UnknownJob), (wide, ValueError), (1, TypeError)):
            with pytest.raises(error):
                open_run(team, start_from=source, fresh=True)
    assert torch.equal(stored(team), expected)


def test_fresh_resumes_only_its_own_launch(team, monkeypatch):
    monkeypatch.setenv("SLURM_RESTART_COUNT", "1")
    for job, stage, steps in (("1", "a", 2), ("1", "b", 4), ("2", "b", 2)):
        monkeypatch.setenv("SLURM_JOB_ID", job)
        assert train(team, fresh=True, stage=stage).step == steps


def test_fresh_discards_once_for_each_launch_id(team, monkeypatch):
    monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "127.0.0.1")
    train(team, fresh=True)
    launches = enumerate(["a", "a", None, "a", "b", "a"])
    steps = [train(team, fresh=bool(one), launch_id=one, stage=str(at)).step for at, one in launches]
    assert steps == [2, 4, 6, 8, 2, 4]


def test_a_refused_fresh_start_changes_nothing(binary):
    with es.local(1, 1, tls=True, durability="memory") as admin:
        certs = admin.dir / "certs"
        with es.connect(admin.endpoints, tls_ca=certs / "ca.crt", token_file=certs / "train.token") as trainer:
            expected = weights(train(trainer, fresh=True).materialize())
            with pytest.raises(es.AccessDenied, match="unchanged"):
                train(trainer, fresh=True)
        schedule = es.CheckpointEvery("nowhere", steps=1)
        for options in ({"lease": 1e-3}, {"rule": "sgd"}, {"checkpoints": schedule}):
            with pytest.raises((ValueError, TypeError)):
                train(admin, fresh=True, **options)
            assert torch.equal(stored(admin), expected), options


def test_a_bad_model_or_optimizer_undoes_fresh(team):
    def with_second(kind=nn.Embedding, **options):
        return new_model().append(kind(2, 2, **options))

    expected, frozen = weights(train(team).materialize()), with_second()
    frozen[1].requires_grad_(False)
    for options, match in (
        ({"local": functools.partial(torch.optim.Adam, lr=-1)}, "learning rate"),
        ({"local": None, "model": frozen, "convert": {"exclude": "2"}}, "pass local="),
        ({"model": with_second(type("Custom", (nn.Embedding,), {}), device="meta")}, "distribution"),
    ):
        with pytest.raises((ValueError, TypeError), match=match):
            open_run(team, fresh=True, **options)
        assert torch.equal(stored(team), expected), match

    def with_hook(parameters):
        hooks.append(parameters[-1].register_hook(torch.clone))
        return sgd(parameters)

    hooks, makers = [], (lambda _: sgd(once), lambda _: sgd([{"params": once}]), with_hook)
    for make in makers:
        once = (model := new_model()).parameters()
        assert torch.equal(weights(train(team, model=model, fresh=True, local=make).materialize()), expected)
    assert len(hooks) == 1


@pytest.mark.parametrize("options", [{}, {"fresh": True}, APART])
def test_a_refused_run_leaves_no_table(team, options):
    ctl.run(team, "namespace", "set-quota", team.namespace, "--jobs=1")
    with team.job("other", 1).worker(0), pytest.raises(es.EvershardError, match="quota"):
        train(team, **options)
    assert not team.tables() and len(team.jobs()) == 1


def test_only_a_repeated_checkpoint_may_reuse_its_name(team, tmp_path):
    url = f"file://{tmp_path}"
    for _ in range(2):
        with open_run(team) as run:
            for epoch in range(2):
                loop(run), team.checkpoint(url, f"epoch-{epoch}")
            with pytest.raises(es.Conflict):
                team.checkpoint(url, "epoch-0")
    with pytest.raises(es.Conflict), open_run(team, fresh=True):
        team.checkpoint(url, "epoch-0")
    assert [one["name"] for one in team.checkpoints(url)] == ["epoch-0", "epoch-1"]


def test_a_start_that_lacks_the_generators_between_early_loops_stops(team, monkeypatch):
    def start(crash_at=None, **options):
        with contextlib.suppress(Crash), open_run(team, **options) as run:
            for _ in run.epochs(1):
                for _ in range(14):
                    torch.rand(1)
                    loop(run, [IDS], crash_at)
        return run.step

    start(crash_at=13)
    get = StateTable.get
    monkeypatch.setattr(StateTable, "get", lambda table, rank, one: None if rank == MARKS else get(table, rank, one))
    with pytest.raises(es.InexactRestart, match="lacks the generators' states"):
        start()
    assert start(accept=["values"]) == 14


def test_a_start_that_lacks_a_metrics_samples_stops(team, monkeypatch):
    def start(**options):
        model = new_model()
        model[1].mean = pytest.importorskip("torchmetrics").MeanMetric()
        return train(team, [IDS] * 4, model=model, **options).step

    with monkeypatch.context() as patches:
        # Release 0.9.0 stored this for a metric that collects its samples in lists.
        patches.setattr(ScriptChanges, "_metric_states", lambda _: {"0.1.mean": (None, 2)})
        start(crash_at=2)
    with pytest.raises(es.InexactRestart, match=r"lacks 2 updates of the metric '1\.mean'"):
        start()
    assert start(accept=["values"]) == 4
