"""`est.Run` in one process: it matches plain PyTorch, and ends with the same bits wherever it is interrupted."""

import contextlib
import itertools
import random
import sys
import types
import warnings

import numpy as np
import pytest
import torch
from torch import nn
from torch.optim.lr_scheduler import ExponentialLR, ReduceLROnPlateau
from torch.optim.swa_utils import AveragedModel
from torch.utils.data import DataLoader, DistributedSampler

import evershard as es
import evershard.torch as est
from evershard._run.stored import opened
from evershard._torch.compat import interpreter

ROWS = 24
IDS = torch.arange(ROWS)
RULE = es.SGD(lr=0.1)
APART = {"staleness": 2, "local": None, "dense": RULE}
#: For a start of a finished run whose data cannot be compared.
SAME_DATA = {"accept": ["data"]}


class Crash(Exception):
    pass


@pytest.fixture
def team(small, name):
    with es.connect(small.endpoints, namespace=name) as cluster, warnings.catch_warnings():
        warnings.simplefilter("error", UserWarning)
        yield cluster


def new_model(sparse=False):
    torch.manual_seed(0), np.random.seed(0), random.seed(0)
    return nn.Sequential(nn.Embedding(ROWS, 3, sparse=sparse), nn.Dropout(0.2), nn.Linear(3, 1))


def sgd(parameters):
    return torch.optim.SGD(parameters, lr=0.1)


def backward(run, ids):
    noise = np.random.rand() + random.random()
    (run.model(torch.as_tensor(ids)) - noise).pow(2).mean().backward()


def step(run):
    run.optimizer.step()
    run.optimizer.zero_grad()


def weights(*models):
    return torch.cat([one.detach().flatten() for model in models for one in model.parameters()])


def plain(script):
    class Counting(torch.optim.SGD):
        def step(self):
            super().step()
            run.step += 1
            for hook in hooks:
                hook()

    model, hooks = new_model(), []
    optimizer = sgd(model.parameters())
    optimizer.__class__ = Counting
    run = types.SimpleNamespace(model=model, optimizer=optimizer, step=0, after_step=hooks.append)
    vars(run).update(keep=lambda one: one, batches=lambda one: one, materialize=lambda: model, epochs=range)
    return script(run, lambda: None)


def train(cluster, directory, name, script, crash_at=None, **options):
    """Returns the script's result, which is None if it crashed at that call of its `point`.

    If `crash_at` is a set, it crashes at each line and step that is not in the set yet.
    """
    points = itertools.count()

    def point():
        here = (sys._getframe(1).f_lineno, run.step)
        if isinstance(crash_at, set) and here not in crash_at:
            crash_at.add(here)
            raise Crash
        if next(points) == crash_at:
            raise Crash

    options = {"local": sgd, "directory": directory, **options}
    options["harmless"] = ["points", "crash_at", *options.get("harmless", ())]
    with contextlib.suppress(Crash), est.Run(cluster, name, new_model(), RULE, **options) as run:
        return script(run, point)


def with_average(run, point):
    """Accumulates across the end of an epoch."""

    def update():
        point()
        average.update_parameters(run.model)

    loader, scheduler = DataLoader(IDS, 8, shuffle=True), ExponentialLR(run.optimizer, 0.5)
    average, count = run.keep(AveragedModel(run.materialize())), run.keep(nn.BatchNorm1d(1)).num_batches_tracked
    run.after_step(update)
    for _ in run.epochs(3):
        for ids in run.batches(loader):
            backward(run, ids)
            count += 1
            if count % 2 == 0:
                step(run)
            point()
        scheduler.step()
        point()
    return weights(run.materialize(), average)


def with_two_loops(run, point):
    """Draws its data and changes its rate before the loops, and ends one with ``break``."""
    scheduler, plateau = ExponentialLR(run.optimizer, 0.9), ReduceLROnPlateau(run.optimizer, patience=0)
    own = DataLoader(IDS, 12, shuffle=True, generator=torch.Generator().manual_seed(1))
    for epoch in run.epochs(3):
        for group in run.optimizer.param_groups:
            group["lr"] *= 0.9
        drawn = torch.randint(ROWS, (4, 5))
        point()
        for ids in run.batches(own):
            backward(run, ids), step(run), scheduler.step(), point()
        for ids in run.batches(list((drawn + random.randrange(ROWS)) % ROWS)):
            backward(run, ids), step(run), point()
            if run.step % 4 == 0:
                break
        with torch.no_grad():
            plateau.step(epoch + run.model(IDS).sum().item() / 100)
        point()
    return weights(run.materialize())


def without_epochs(run, point):
    scheduler, rng = ExponentialLR(run.optimizer, 0.5), run.keep(np.random.default_rng(2))
    for _ in range(3):
        for ids in run.batches(rng.integers(ROWS, size=(2, 5))):
            backward(run, ids + 0 * rng.integers(9)), step(run), point()
        scheduler.step()
        point()
    return weights(run.materialize())


class Endless:
    """Continues where its last loop ended."""

    def __init__(self):
        self.at, self.reads = 0, 0

    def __iter__(self):
        while True:
            self.at, self.reads = self.at + 1, self.reads + 1
            if self.at % 3 == 0:
                return
            yield (IDS[:4] + self.at) % ROWS

    def state_dict(self):
        return {"at": self.at}

    def load_state_dict(self, state):
        self.at = state["at"]


def over(make_loader, epochs=3):
    def script(run, point):
        loader = make_loader()
        for _ in run.epochs(epochs):
            for ids in run.batches(loader):
                backward(run, ids), step(run), point()
            point()
        return weights(run.materialize())

    return script


def assert_resumes(team, tmp_path, script, expected=None, gaps=(2, 1, 3), **options):
    """Crashes once after each of `gaps` points. The result must be that of plain PyTorch, or `expected`."""
    results = []
    for at in (*gaps, None):
        has_finished = bool(results) and results[-1] is not None
        results.append(train(team, tmp_path, "run", script, at, **{**(SAME_DATA if has_finished else {}), **options}))
    assert results[0] is None
    torch.testing.assert_close(results[-1], plain(script) if expected is None else expected)
    return results[-1]


def assert_restarts_exactly(team, tmp_path, script):
    calm = train(team, tmp_path, "calm", script)
    for offset, crashes in enumerate((itertools.repeat(set()), itertools.cycle([3, 5]))):
        results = (train(team, tmp_path, f"crashed{offset}", script, at) for at in itertools.islice(crashes, 60))
        assert torch.equal(next(one for one in results if one is not None), calm)
    assert torch.equal(train(team, tmp_path, "calm", script, **SAME_DATA), calm), "a finished run trains nothing"
    return calm


@pytest.mark.parametrize("script", [with_average, with_two_loops, without_epochs, over(Endless)])
def test_it_matches_pytorch_wherever_it_crashes(team, tmp_path, script):
    torch.testing.assert_close(assert_restarts_exactly(team, tmp_path, script), plain(script))


def test_all_draws_between_loops_are_repeated_and_the_state_does_not_grow(team, tmp_path):
    def script(run, point):
        for _ in run.epochs(1):
            order = IDS
            for at in range(45):
                with torch.random.fork_rng(enabled=at % 5 < 2):
                    order = order[torch.randperm(ROWS)]
                for ids in run.batches([order[:4]] * (at % 5 > 0)):
                    backward(run, ids), step(run), point()
                sizes.append(max((path.stat().st_size for path in tmp_path.glob("*/*")), default=0))
        return weights(run.materialize())

    sizes = []
    assert train(team, tmp_path, "run", script, 27) is None
    assert sizes[-1] < sizes[15] + 8192
    assert train(team, tmp_path, "run", script, 7) is None
    torch.testing.assert_close(train(team, tmp_path, "run", script), plain(script))
    assert not any((ids >> np.uint64(48) == 0xFFE0).any() for ids, _ in team.table("evershard.state.run").scan())


def test_a_stateful_data_loader_continues(team, tmp_path):
    warnings.filterwarnings("ignore", module="torch")
    stateful = pytest.importorskip("torchdata.stateful_dataloader")
    assert_restarts_exactly(team, tmp_path, over(lambda: stateful.StatefulDataLoader(IDS, 12, shuffle=True)))


def test_leased_data_counts_once(team, tmp_path):
    ranges = [range(10), range(10, 16)]
    direct = assert_restarts_exactly(team, tmp_path, over(lambda: es.Partitions(ranges, 8, shuffle_seed=1)))
    script = over(lambda: est.PartitionDataset(None, ranges, 8, shuffle_seed=1))
    assert torch.equal(train(team, tmp_path, "dataset", script), direct)


@pytest.mark.parametrize("crash_at", [3, 4])
def test_persistent_workers_continue(team, tmp_path, crash_at):
    script = over(lambda: DataLoader(IDS, 12, shuffle=True, num_workers=1, persistent_workers=True))
    assert train(team, tmp_path, "run", script, crash_at) is None
    torch.testing.assert_close(train(team, tmp_path, "run", script), plain(script))


def test_a_loader_with_a_state_is_not_read_again(team, tmp_path):
    train(team, tmp_path, "run", over(Endless, 1), 1)
    loader = Endless()
    train(team, tmp_path, "run", over(lambda: loader, 1))
    assert (loader.at, loader.reads) == (3, 2)


def test_a_script_without_a_seed_trains_each_sample_once(team, tmp_path):
    def script(run, point):
        torch.seed()
        for ids in run.batches(DataLoader(IDS, 4, shuffle=True)):
            point(), backward(run, ids), step(run), seen.extend(ids.tolist())

    seen = []
    for crash_at in (2, 2, None):
        train(team, tmp_path, "run", script, crash_at)
    assert sorted(seen) == IDS.tolist()


def test_an_error_inside_a_generator_does_not_pass_for_break(team, tmp_path):
    def steps(run, point):
        for ids in run.batches([IDS] * 3):
            backward(run, ids), step(run), point()
            yield

    def script(run, point):
        list(steps(run, point))

    train(team, tmp_path, "run", script, 1)
    assert team.jobs()[0]["workers"][0]["clock"] == 1


@pytest.mark.parametrize(("options", "steps", "expected"), [({}, 1, [3, 3, 6]), (APART, 2, [4, 4, 6, 10, 12])])
def test_a_function_with_an_interval_misses_no_multiple(team, tmp_path, options, steps, expected):
    def script(run, point):
        with pytest.raises(ValueError, match="every must be at least 1"):
            run.after_step(print, every=0)
        run.after_step(lambda: (called.append(run.step), point()), every=3)
        for ids in run.batches([IDS] * 7):
            for _ in range(steps):
                backward(run, ids), step(run)

    called = []
    for crash_at in (0, None):
        train(team, tmp_path, "run", script, crash_at, **options)
    assert called == expected


@pytest.mark.parametrize("is_known", {interpreter.IS_KNOWN, False})
def test_reads_see_the_step_before_a_break_and_an_error_commits_nothing(team, tmp_path, monkeypatch, is_known):
    def script(run, point):
        table, kept = run.model[0], []
        run.after_step(lambda: commits.append(run.step))
        reads = [lambda: table.table.pull(IDS), lambda: table(IDS), table.weight.clone, lambda: run.model.eval()(IDS)]
        for count, read in enumerate(reads):
            before = read().tolist()
            for ids in run.batches([IDS] * 2):
                backward(run, ids), step(run)
                try:
                    raise Crash
                except Crash as error:
                    kept.append(error)
                break
            assert len(commits) == count + is_known
            assert before != read().tolist() == read().tolist() and len(commits) == count + 1
        try:
            for ids in run.batches([IDS]):
                backward(run, ids), step(run), point()
        finally:
            table.table.pull(IDS)

    commits = []
    monkeypatch.setattr(interpreter, "IS_KNOWN", is_known)
    train(team, tmp_path, "run", script, 0)
    assert commits == [1, 2, 3, 4] and team.jobs()[0]["workers"][0]["clock"] == 4


def test_an_unknown_python_refuses_several_ranks_before_it_creates_anything(team, monkeypatch):
    monkeypatch.setattr(interpreter, "IS_KNOWN", False)
    monkeypatch.setenv("RANK", "0"), monkeypatch.setenv("WORLD_SIZE", "2")
    with pytest.raises(RuntimeError, match="cannot commit at a break"):
        est.Run(team, "run", new_model(), RULE, local=sgd)
    assert team.jobs() == [] and team.tables() == []


def test_a_loader_that_an_epoch_builds_starts_afresh_after_a_restart(team, tmp_path):
    def script(run, point):
        early = Endless()
        for epoch in run.epochs(3):
            point()
            for ids in run.batches(early if epoch < 2 else Endless()):
                backward(run, ids), step(run)
        return weights(run.materialize())

    assert train(team, tmp_path, "run", script, 2) is None
    torch.testing.assert_close(train(team, tmp_path, "run", script), plain(script))


def test_the_sampler_gets_the_epoch_and_more_epochs_continue(team, tmp_path):
    seen = []

    def script(run, point):
        for _ in run.epochs(count):
            seen.extend(run.batches(DataLoader(IDS, ROWS, sampler=sampler)))

    sampler, expected = DistributedSampler(IDS, 1, 0), []
    for count in (1, 3):  # noqa: B007
        train(team, tmp_path, "run", script)
    for epoch in range(3):
        sampler.set_epoch(epoch)
        expected.append(list(sampler))
    assert [one.tolist() for one in seen] == expected


@pytest.mark.parametrize("kind", ["list", "stream", "held"])
def test_a_script_that_ends_with_break_continues_there(team, tmp_path, kind):
    (tmp_path / "events").mkdir()
    (tmp_path / "events" / "a").write_text("".join(f"{one}\n" for one in range(8)))
    data = es.Stream(es.Files(tmp_path / "events", int), 2) if kind == "stream" else np.arange(8).reshape(4, 2)
    seen = []

    def script(run, point):
        held = iter(run.batches(data))
        for ids in held if kind == "held" else run.batches(data):
            backward(run, ids), step(run), seen.extend(ids)
            if run.step % 2 == 0:
                break
        scripts.append(held)

    scripts = []
    for _ in range(2):
        train(team, tmp_path, "run", script)
    assert seen == list(range(8))


def test_the_last_loop_continues_when_its_data_has_grown(team, tmp_path):
    def script(run, point):
        for ids in run.batches(IDS[:count, None]):
            backward(run, ids), step(run), seen.append(int(ids))

    seen = []
    for count in (2, 4, 4, 5):
        train(team, tmp_path, "run", script)
        assert seen == list(range(count))


def test_a_run_without_a_step_warns(team, tmp_path):
    with pytest.warns(es.LoopWarning, match="taken no step"):
        train(team, tmp_path, "run", lambda run, point: [backward(run, ids) for ids in run.batches([IDS])])


def test_sparse_adam_counts_only_steps(team, tmp_path):
    def script(run):
        for _ in run.epochs(3):
            for ids in run.batches([IDS, IDS]):
                run.model(ids).pow(2).sum().backward(), step(run)

    ours, theirs = (nn.Embedding.from_pretrained(torch.ones(ROWS, 2), False, sparse=True) for _ in range(2))
    with est.Run(team, "run", ours, es.SparseAdam(lr=0.1), directory=tmp_path) as run:
        script(run)
    optimizer = torch.optim.SparseAdam(theirs.parameters(), lr=0.1)
    script(types.SimpleNamespace(model=theirs, optimizer=optimizer, epochs=range, batches=iter))
    torch.testing.assert_close(run.materialize().weight, theirs.weight)


def test_tables_and_job_start_again_together(team, tmp_path, monkeypatch):
    once, twice = (train(team, tmp_path, "run", over(Endless, count)) for count in (1, 2))
    assert not torch.equal(once, twice)
    for variable in ("TORCHELASTIC_RESTART_COUNT", "SLURM_RESTART_COUNT"):
        with monkeypatch.context() as patch:
            patch.setenv(variable, "1")
            patch.setattr(opened, "_runs", {})
            assert torch.equal(train(team, tmp_path, "run", over(Endless, 2), fresh=True), twice)
    assert torch.equal(train(team, tmp_path, "run", over(Endless, 1), fresh=True), once)
    converted = est.convert(new_model(), team, RULE, name="other")
    for model, options in ((converted, {}), (new_model(), {"convert": {"exclude": "absent"}})):
        with pytest.raises((es.Conflict, AttributeError)):
            est.Run(team, "run", model, RULE, local=sgd, fresh=True, **options)
    assert torch.equal(train(team, tmp_path, "run", over(Endless, 1), **SAME_DATA), once), "refusals discard nothing"
    team.drop_table("run.0")
    with pytest.raises(es.Conflict, match="its tables do not exist"):
        train(team, tmp_path, "run", over(Endless))


@pytest.mark.parametrize(
    "mistake, error, match",
    [
        (lambda run: run.module[0].table.size(), RuntimeError, "needs a commit"),
        (lambda run: run.optimizer.worker.push_many([]), RuntimeError, "cannot push between"),
        (lambda run: run.keep(nn.Linear(1, 1)), RuntimeError, "before its first loop"),
        (lambda run: ExponentialLR(run.optimizer, 0.5), RuntimeError, "a scheduler was created after"),
        (lambda run: list(run.batches([])), RuntimeError, "one loop over batches"),
        (step, RuntimeError, "at most once per batch"),
    ],
)
def test_a_mistake_after_the_step_is_reported(team, tmp_path, mistake, error, match):
    def script(run, point):
        for ids in run.batches([IDS, IDS]):
            backward(run, ids), step(run)
            _ = mistake(run)

    with pytest.raises(error, match=match):
        train(team, tmp_path, "run", script)


def test_a_restart_that_differs_is_reported(team, tmp_path):
    train(team, tmp_path, "run", over(lambda: [IDS] * 3), 2)
    with pytest.raises(ValueError, match="other schedulers or kept objects"):
        train(team, tmp_path, "run", with_average)
    with pytest.raises(es.InexactRestart, match="length of the data was 3 and is now 1"):
        train(team, tmp_path, "run", over(lambda: [IDS]))


@pytest.mark.parametrize(
    "options, match",
    [
        ({"local": None}, "pass local="),
        ({"local": sgd(nn.Linear(1, 1).parameters())}, "takes a function"),
        ({"on_dead_worker": "abort"}, "no argument 'on_dead_worker'"),
        ({"launch_id": ""}, "is empty"),
        ({"launch_id": 1}, "takes a string"),
        ({"step_timeout": float("nan")}, "above 0"),
        ({"step_timeout": "1"}, "takes seconds"),
        ({"aggregate": "apart"}, "aggregate must be"),
        ({"distributed": "yes"}, "distributed must be"),
        ({"dense": RULE}, "dense= is for independent"),
        ({"rank": 0, "workers": 2}, "rank= is for independent"),
        ({"staleness": 2}, "replace local= by dense="),
        ({"distributed": False, "local": None}, "pass dense="),
        ({**APART, "staleness": -1}, "at least 0"),
        ({**APART, "distributed": True}, "with staleness=2"),
        ({**APART, "aggregate": "mean"}, "with staleness=2"),
        ({**APART, "fresh": True}, "use a new name"),
        ({**APART, "ddp": {}}, "remove ddp="),
        ({**APART, "rank": 1}, "together"),
        ({**APART, "rank": 2, "workers": 2}, "rank < workers"),
    ],
)
def test_bad_arguments_are_refused(team, tmp_path, options, match):
    with pytest.raises((TypeError, ValueError), match=match):
        train(team, tmp_path, "run", None, **options)
    assert not team.jobs() and not team.tables()
