"""Frozen layers are uploaded once, and every commit still has the values that they had at that moment."""

import contextlib
import itertools
import os
import random
import signal
import sys
import warnings
from pathlib import Path

import forks
import numpy as np
import pytest
import torch
import torch.distributed as dist
from test_run import IDS, ROWS, RULE, Crash, sgd, team  # noqa: F401
from torch import nn

import evershard as es
import evershard.torch as est
from evershard import ctl
from evershard._local_state import call, pages
from evershard._local_state.frozen import uploads
from evershard._local_state.table import StateTable
from evershard._step.hooks import Slot
from evershard.job import step_of

# ruff: noqa: F811

MIB = 1 << 20
#: How many rows of the state table `Model.large` takes.
LARGE_ROWS = 4 * MIB // 12288 + 1


class Model(nn.Module):
    """Only its frozen layers depend on `base`."""

    def __init__(self, base=0, large=1024):
        super().__init__()
        generator = torch.Generator().manual_seed(base)
        self.large = nn.Parameter(torch.randn(large, 1024, generator=generator), requires_grad=False)
        self.small = nn.Parameter(torch.randn(32, 1024, generator=generator), requires_grad=False)
        self.tied = self.small
        torch.manual_seed(0)
        self.items = nn.Embedding(ROWS, 3)
        self.head = nn.Linear(3, 1)

    def forward(self, ids):
        return (self.head(self.items(ids)) - self.large[500, :9].mean() - self.small[9, :9].mean()).pow(2).mean()


@pytest.fixture(autouse=True)
def patient(monkeypatch):
    """No upload or removal depends on the machine's speed."""
    monkeypatch.setattr(uploads, "COMMIT_SECONDS", 0)
    monkeypatch.setattr(uploads, "TIDY_SECONDS", 0)
    monkeypatch.setattr(call, "HANDOVER_SECONDS", 0)


@pytest.fixture(params=["pages", "checksums"])
def detection(request, monkeypatch):
    if request.param == "checksums":
        monkeypatch.setattr(pages, "of_process", lambda: None)
    elif pages.of_process() is None:
        pytest.skip("this kernel does not report written pages")


def train(cluster, steps, model=None, in_step=lambda run: None, name="run", **options):
    """`in_step` runs after the optimizer's step, and before its commit."""
    with contextlib.suppress(Crash), est.Run(cluster, name, model or Model(), RULE, local=sgd, **options) as run:
        for _ in run.batches(range(99), limit=steps):
            run.model(IDS[run.rank :]).backward()
            run.optimizer.step()
            run.optimizer.zero_grad()
            in_step(run)
    return run


def layers(model):
    return {key: getattr(model, key).detach().clone() for key in ("large", "small", "tied")} | {
        "head": model.head.weight.detach().clone()
    }


def assert_same(found, expected):
    assert [key for key in expected if not torch.equal(found[key], expected[key])] == []


def loaded(cluster, name="run", **options):
    """Into a model with other frozen layers, so that they must come from the cluster."""
    return layers(est.load(cluster, name, Model(base=99), **options))


def tracker(run):
    return step_of(run.optimizer.worker).hooks.get(Slot.STATE)


def state_size(run):
    return len(tracker(run).last_copy())


def frozen_rows(cluster, name="run"):
    return sum(int((ids >> np.uint64(48) == 0xFFE1).sum()) for ids, _ in StateTable(cluster, name).create().scan())


@contextlib.contextmanager
def counting_uploads(monkeypatch):
    def put(self, first_id, offset, piece, original=StateTable.put_frozen):
        sizes.append(len(piece))
        original(self, first_id, offset, piece)

    sizes = []
    with monkeypatch.context() as patch:
        patch.setattr(StateTable, "put_frozen", put)
        yield sizes


def test_they_are_uploaded_once_and_are_in_no_commit(team, detection, monkeypatch):
    sizes = []
    with counting_uploads(monkeypatch) as uploaded:
        train(team, 4, in_step=lambda run: run.step > 1 and sizes.append(state_size(run)))
        monkeypatch.setattr(StateTable, "get_frozen", lambda *_: pytest.fail("the script has built these values"))
        run = train(team, 8, in_step=lambda run: sizes.append(state_size(run)))
    assert sorted(uploaded) == [MIB // 8, 4 * MIB]
    assert len(sizes) == 7 and max(sizes) < 32 << 10
    monkeypatch.undo()
    assert_same(loaded(team), layers(run.module))


def write_through_a_file(model, _):
    with open("/dev/zero", "rb", buffering=0) as file:
        file.readinto(model.large.numpy()[700])


WRITES = {
    "in place": lambda model, _: model.large.add_(1),
    "data": lambda model, _: model.large.data[500, 3].add_(1),
    "an earlier view": lambda _, view: view.__setitem__((500, 3), 7),
    "the first value": lambda _, view: view.__setitem__((0, 0), 7),
    "the last value": lambda _, view: view.__setitem__((-1, -1), 7),
    "two signs": lambda _, view: np.negative(view[3, 1:4:2], out=view[3, 1:4:2]),
    "swapped rows": lambda _, view: view.__setitem__([1, 2], view[[2, 1]]),
    "a tied name": lambda model, _: model.tied.data[9].zero_(),
    "a system call": write_through_a_file,
    "load_state_dict": lambda model, _: model.load_state_dict({"large": Model(5).large}, strict=False),
    "new data": lambda model, _: setattr(model.large, "data", model.large.data * 2),
    "a transposed view": lambda model, _: setattr(model.large, "data", model.large.data.t()),
    "a new parameter": lambda model, _: setattr(model, "large", Model(5).large),
    "unfreezing": lambda model, _: model.large.requires_grad_().data.add_(1),
}


@pytest.mark.parametrize("write", WRITES)
def test_the_next_commit_has_a_write(team, detection, write):
    def in_step(run):
        if run.step == 3:
            WRITES[write](model, view)
            committed.update(layers(model))
        if run.step == 4:
            raise Crash

    model, committed = Model(), {}
    view = model.large.numpy()
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", es.StateWarning)
        train(team, 9, model, in_step)
    assert not all(torch.equal(committed[key], layers(Model())[key]) for key in ("large", "small"))
    assert_same(loaded(team), committed)
    assert_same(layers(train(team, 3).module), committed)


@pytest.mark.parametrize("overlap", [False, True])
def test_each_commit_of_a_random_history_can_be_read(team, detection, overlap):
    """Layers change, return to old values, thaw and freeze, while old rows are removed. Each start has other values."""

    def in_step(run):
        if history and draw.random() < 0.3:
            step_of(run.optimizer.worker).drain()
            assert_same(loaded(team), history[-1])
        one = draw.choice([run.module.large, run.module.small])
        action = draw.random()
        if action < 0.1:
            one.data[draw.randrange(32), draw.randrange(1024)] += 1
        elif action < 0.15:
            one.data.neg_()
        elif action < 0.2:
            one.data.copy_(one.data.clone())
        elif action < 0.25 and one is run.module.small:
            one.requires_grad_(not one.requires_grad)
        history.append(layers(run.module))
        del history[:-1]

    draw, history = random.Random(overlap), []
    for start in range(1, 4):
        with warnings.catch_warnings():
            warnings.simplefilter("ignore", es.OptimizerWarning)
            run = train(team, 25 * start, Model(base=start), in_step, overlap=overlap)
        assert_same(loaded(team), layers(run.module))
        assert frozen_rows(team) < 2 * LARGE_ROWS


def test_a_changed_layer_is_uploaded_again_in_pieces_and_its_old_rows_go(team, detection, monkeypatch):
    def in_step(run):
        if run.step == 2:
            run.module.large.data.add_(1)
        if run.step > 1:
            sizes.append(state_size(run))
            pieces.append(len(uploaded))

    sizes, pieces = [], []
    with counting_uploads(monkeypatch) as uploaded:
        run = train(team, 16, Model(large=2048), in_step, resident=False)
    assert sorted(uploaded) == [MIB // 8, 2 * MIB, 2 * MIB, 6 * MIB, 6 * MIB]
    assert sizes[0] < MIB < sizes[1] and sizes[-1] < MIB
    # The last piece follows the copy of a state that still has the layer.
    assert sizes[pieces.index(5)] > MIB
    assert frozen_rows(team) == 683 + 11
    assert_same(layers(est.load(team, "run", Model(99, large=2048))), layers(run.module))


def test_rows_stay_while_an_older_state_may_be_needed(team, tmp_path):
    def in_step(run):
        if run.step == 3:
            first.update(loaded(team))
            run.module.large.data.add_(1)
        if run.step == 20:
            tracker(run).keeper.stop()
            step_of(run.optimizer.worker).hooks.remove(Slot.STATE)
            raise Crash

    first = {}
    train(team, 30, in_step=in_step, resident=False, mirror=False, directory=tmp_path / "lost")
    with pytest.warns(es.StateWarning):
        run = train(team, 19, Model(base=7), mirror=False, directory=tmp_path / "new", if_lost="continue")
    assert_same(layers(run.module), first)


def test_a_layer_that_changes_at_every_step_is_not_uploaded_again(team, detection, monkeypatch):
    with counting_uploads(monkeypatch) as uploaded:
        run = train(team, 24, in_step=lambda run: run.module.large.data.mul_(0.99))
    assert sorted(uploaded) == [MIB // 8, 4 * MIB]
    assert frozen_rows(team) == 11
    assert_same(loaded(team), layers(run.module))


def test_checkpoints_followers_forks_rewinds_and_warm_starts_have_their_layers(team, tmp_path):
    def write(run):
        if run.step == 4:
            run.module.large.data.add_(1)

    def in_step(run):
        if run.step in (3, 15):
            team.checkpoint(url, f"at-{run.step}")
            saved[f"at-{run.step}"] = committed.copy()
            ctl.run(follower, "checkpoint", "follow", f"--from={url}", f"--from-namespace={team.namespace}", "--once")
            assert_same(loaded(follower), committed)
        write(run)
        committed.update(layers(run.module))

    url, saved, committed = tmp_path.as_uri(), {}, {}
    with es.connect(team.endpoints, namespace=f"{team.namespace}-copy") as follower:
        train(team, 16, in_step=in_step, resident=False)
    final = committed.copy()  # the restarts below write earlier values back into `committed`
    assert frozen_rows(team) < 2 * LARGE_ROWS
    assert_same(layers(train(team, 0, Model(base=7), name="warm", start_from="run").module), final)
    plain = est.load(url, "run", Model(base=7), checkpoint="at-3", namespace=team.namespace)
    assert_same(layers(plain), saved["at-3"])
    with es.connect(team.endpoints, namespace=f"{team.namespace}-fork") as fork:
        fork.restore(url, "at-15", from_namespace=team.namespace)
        assert_same(layers(train(fork, 16, Model(base=7)).module), final)
    team.rewind("run", before_step=4, url=url)
    assert_same(loaded(team), saved["at-3"])
    assert_same(layers(train(team, 16, Model(base=7), write).module), final)


@pytest.mark.parametrize("overlap", [False, True])
def test_a_failed_step_returns_the_model_to_its_commit(team, overlap):
    def in_step(run):
        if run.step == 3:
            run.module.large.data.add_(1)
            raise Crash

    run = train(team, 5, in_step=in_step, overlap=overlap)
    assert_same(layers(run.module), layers(train(team, 2, name="calm").module))


def test_readers_get_a_write_after_the_last_commit(team):
    """This rule counts commits, so the end of the epoch is not one."""
    with est.Run(team, "run", Model(), es.SparseAdam(), local=sgd) as run:
        for _ in run.epochs(1):
            for ids in run.batches([IDS] * 2):
                run.model(ids).backward()
                run.optimizer.step()
                run.optimizer.zero_grad()
            run.module.small.data.add_(1)
    assert_same(loaded(team), layers(run.module))


def test_missing_rows_are_an_error_or_are_uploaded_again(team):
    expected = layers(train(team, 2).module)
    table = StateTable(team, "run").create()
    for ids, _ in table.scan():
        table.remove(ids[ids >> np.uint64(48) == 0xFFE1])
    with pytest.raises(es.LocalStateLost):
        loaded(team)
    with pytest.raises(es.LocalStateLost, match="lacks a frozen tensor"):
        train(team, 3, Model(base=7))
    train(team, 3)
    assert torch.equal(loaded(team)["large"], expected["large"])


def test_a_failed_upload_leaves_no_rows_and_loses_nothing(team, monkeypatch, capsys):
    def put(self, first_id, offset, piece, original=StateTable.put_frozen):
        original(self, first_id, offset, piece)
        if next(calls) < 3:
            raise es.TooLarge("the quota is full")

    calls = itertools.count()
    monkeypatch.setattr(StateTable, "put_frozen", put)
    run = train(team, 3)
    assert next(calls) == 4, "training must wait until the servers take rows again"
    assert capsys.readouterr().err.count("could not upload them: the quota is full") == 1
    assert frozen_rows(team) == 0
    assert_same(loaded(team), layers(run.module))


def test_a_start_removes_the_rows_of_an_interrupted_upload(team, monkeypatch):
    def put(self, first_id, offset, piece, original=StateTable.put_frozen):
        original(self, first_id, offset, piece)
        raise Crash

    with monkeypatch.context() as patch:
        patch.setattr(StateTable, "put_frozen", put)
        train(team, 3)
    assert frozen_rows(team) == LARGE_ROWS
    train(team, 3, Model(base=1))
    assert frozen_rows(team) == LARGE_ROWS + 11


@pytest.mark.parametrize("kept", [["head.weight", "head.bias"], ["head.weight", "head.bias", "large"]])
def test_a_models_own_state_dict_decides_what_is_uploaded(team, kept):
    class Partial(Model):
        def state_dict(self, *args, **kwargs):
            return {key: one for key, one in super().state_dict(*args, **kwargs).items() if key in kept}

    train(team, 2, Partial())
    assert frozen_rows(team) == LARGE_ROWS * ("large" in kept)


def test_resume_has_them_too(team):
    def start(model, steps):
        with team.job("job", 1).worker(0) as worker:
            est.resume(worker, model)
            for _ in range(steps):
                worker.tick()
        return layers(model)

    expected = start(Model(), 2)
    assert frozen_rows(team, "job") == LARGE_ROWS + 11
    assert_same(start(Model(base=7), 1), expected)
    assert_same(start(Model(base=8), 0), expected)


def main(endpoints, namespace, home, name, kill_at, overlap):
    """Each rank of each start has a new host. Both ranks write to one layer, and later each to another."""

    def in_step(run):
        if run.step == int(kill_at):
            step_of(run.optimizer.worker).drain()
            with contextlib.suppress(RuntimeError):
                dist.barrier()
            os.kill(os.getpid(), signal.SIGKILL)
        if run.step == 3:
            run.module.small.data[9] += 1
        if run.step == 21:
            assert state_size(run) < MIB // 8
            (run.module.large[500] if rank else run.module.small[9]).data.add_(1)

    rank, home = int(os.environ["RANK"]), Path(home) / f"{name}-{kill_at}"
    warnings.simplefilter("error", UserWarning)
    dist.init_process_group("gloo", f"file://{home}.store", rank=rank, world_size=2)
    cluster = es.connect(endpoints, namespace=namespace)
    model = Model(base=7 * any(job["name"] == name for job in cluster.jobs()), large=5 * 1024)
    dist.barrier()
    options = {"overlap": overlap == "True", "directory": home / str(rank)}
    train(cluster, 26, model, in_step, name, lease=60, **options)
    print([float(one.double().sum()) for one in layers(model).values()], flush=True)


@pytest.mark.parametrize("overlap", [False, True])
def test_ranks_survive_all_hosts_with_the_layers_of_each(team, tmp_path, overlap):
    def start(name, kill_at=-1):
        environments = [{"GLOO_SOCKET_IFNAME": "lo", "RANK": str(at), "WORLD_SIZE": "2"} for at in range(2)]
        arguments = [__file__, *team.endpoints, team.namespace, tmp_path, name, kill_at, overlap]
        done = forks.run_together(arguments, environments, timeout=120)
        assert done[0].returncode == (0 if kill_at < 0 else -signal.SIGKILL), [one.stderr for one in done]
        return [one.stdout for one in done]

    expected = start("calm")
    assert expected[0] != expected[1]
    for kill_at in (2, 5, 22):
        start("lost", kill_at)
    assert start("lost") == expected


if __name__ == "__main__":
    main(*sys.argv[1:])
