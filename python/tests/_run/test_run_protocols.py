"""A run uses loaders and optimizers through PyTorch's protocols, so other classes than PyTorch's resume exactly."""

import functools

import pytest
import torch
from script_parts import Rewinding, Seeded, Wrapper
from test_run import IDS, ROWS, Endless, assert_resumes, backward, over, step, team, train, weights  # noqa: F401
from torch.optim.lr_scheduler import ExponentialLR
from torch.utils.data import DataLoader, DistributedSampler

# ruff: noqa: F811


class OnlyNext:
    """Its iterator has no ``__iter__``, which a ``for`` loop never calls."""

    def __iter__(self):
        return type("Iterator", (), {"__next__": lambda _, rest=iter(IDS.split(8)): next(rest)})()  # noqa: B008


class Loading:
    """Each ``__iter__`` starts at the loaded position once, and then at 0."""

    at = loaded = 0

    def __iter__(self):
        self.at, self.loaded = self.loaded, 0
        return self

    def __next__(self):
        if self.at == 3:
            self.at = 0
            raise StopIteration
        self.at += 1
        return IDS.split(8)[self.at - 1]

    def state_dict(self):
        return {"at": self.at}

    def load_state_dict(self, state):
        self.loaded = state["at"]


@pytest.mark.parametrize("loader", [Rewinding, OnlyNext, Loading])
def test_iter_is_called_once_for_each_loop(team, tmp_path, loader):
    assert_resumes(team, tmp_path, over(loader, epochs=2))


def test_two_loops_share_a_loader_with_a_state(team, tmp_path):
    def script(run, point):
        loader = Endless()
        for _ in run.epochs(3):
            point()
            for _ in range(2):
                for ids in run.batches(loader):
                    backward(run, ids), step(run), point()
        return weights(run.materialize())

    assert_resumes(team, tmp_path, script, gaps=(2, 3, 2, 3))


@pytest.mark.parametrize(
    "make, epoch_of",
    [(lambda: DistributedSampler(IDS, 1, 0), lambda epoch, turn: epoch // 2 * turn), (Seeded, lambda *at: sum(at) * 2)],
)
def test_the_script_may_set_the_samplers_epoch(team, tmp_path, make, epoch_of):
    def script(run, point):
        loader = DataLoader(IDS, 12, sampler=make())
        for epoch in run.epochs(3):
            for turn in range(2):
                loader.sampler.set_epoch(epoch_of(epoch, turn))
                for ids in run.batches(loader):
                    point(), backward(run, ids), step(run)
        return weights(run.materialize())

    assert_resumes(team, tmp_path, script)


def epochs_of(sampler, choose=None, compares=False):
    """A script that returns the sampler's epoch in each of the run's."""

    def script(run, point):
        loader, seen = DataLoader(IDS, ROWS, sampler=sampler), []
        for epoch in run.epochs(3, data=loader if compares else None):
            point(), choose and sampler.set_epoch(choose(epoch))
            for ids in run.batches(loader):
                backward(run, ids), step(run), seen.append(sampler.epoch)
        return seen

    return script


@pytest.mark.parametrize("make", [lambda: DistributedSampler(IDS, 1, 0), Seeded])
def test_runs_may_share_a_sampler(team, tmp_path, make):
    sampler = make()
    sampler.epoch = -1
    for name, choose in enumerate([None, None, lambda epoch: 5 + epoch // 2, lambda epoch: epoch + 1]):
        found = train(team, tmp_path, str(name), epochs_of(sampler, choose))
        assert found == list(map(choose or int, range(3)))


@pytest.mark.parametrize("has_workers, crash_at", [(False, 2), (True, 1)])
def test_a_second_run_continues_a_loader_that_the_first_has_used(team, tmp_path, has_workers, crash_at):
    def script(run, point, loader):
        for _ in run.epochs(2):
            for ids in run.batches(loader):
                point(), backward(run, ids), step(run)
        return weights(run.materialize())

    def start(name, crash_at=None):
        own = {"num_workers": 1, "persistent_workers": True} if has_workers else {"generator": torch.Generator()}
        shared = functools.partial(script, loader=DataLoader(IDS, 12, shuffle=True, **own))
        train(team, tmp_path, f"{name}-first", shared)
        return train(team, tmp_path, f"{name}-second", shared, crash_at)

    assert start("run", crash_at) is None
    assert torch.equal(start("run"), start("calm"))


def test_an_epoch_from_before_the_run_counts_unless_a_pass_has_used_it(team, tmp_path):
    sampler = DistributedSampler(IDS, 1, 0)
    sampler.set_epoch(7)
    assert train(team, tmp_path, "chosen", epochs_of(sampler)) == [7, 7, 7]
    sampler.set_epoch(7), list(sampler)
    assert train(team, tmp_path, "used", epochs_of(sampler)) == [0, 1, 2]
    for crash_at, expected in ((1, None), (None, [0, 1, 2])):
        sampler.set_epoch(0)
        assert train(team, tmp_path, "zero", epochs_of(sampler), crash_at) == expected


def test_an_initial_epoch_that_stays_is_reported(team, tmp_path, capsys):
    kind = type("FromOne", (Seeded,), {"epoch": 1})
    train(team, tmp_path, "stuck", epochs_of(kind()))
    assert capsys.readouterr().err.count("run.epochs(data=)") == 1
    assert train(team, tmp_path, "advised", epochs_of(kind(), compares=True)) == [0, 1, 2]


class Counting(torch.optim.Adam):
    """Has a further key in its state."""

    count = 0

    def step(self):
        self.count += 1
        for one in self.param_groups[0]["params"]:
            one.grad /= self.count
        super().step()

    def state_dict(self):
        return {**super().state_dict(), "count": self.count}

    def load_state_dict(self, state):
        self.count = state["count"]
        super().load_state_dict(state)


class Nested(Wrapper):
    """Has a layout of its own."""

    def state_dict(self):
        return {"inner": self.inner.state_dict()}

    def load_state_dict(self, state):
        self.inner.load_state_dict(state["inner"])


ADAM = functools.partial(torch.optim.Adam, lr=0.1)


@pytest.mark.parametrize("local", [lambda some: Wrapper(some, ADAM), Counting, lambda some: Nested(some, ADAM)])
def test_an_optimizer_keeps_its_own_state_through_restarts_and_stages(team, tmp_path, local):
    def script(run, point):
        scheduler = ExponentialLR(run.optimizer, gamma)
        for ids in run.batches(batches):
            point(), run.model.eval()(ids).pow(2).mean().backward(), step(run), scheduler.step()
        return weights(run.materialize())

    gamma, batches = 0.5, IDS.split(8)
    calm = train(team, tmp_path, "calm", script, local=local)
    assert torch.equal(assert_resumes(team, tmp_path, script, calm, local=local), calm)
    gamma = 1.0
    train(team, tmp_path, "staged", script, local=local)
    staged = train(team, tmp_path, "staged", script, local=local, stage="second")
    batches *= 2
    assert torch.equal(staged, train(team, tmp_path, "whole", script, local=local))


def test_a_wrapper_clears_the_gradients_that_its_groups_lack(team, tmp_path):
    class Masters(torch.optim.SGD):
        def __init__(self, parameters):
            self.layers = list(parameters)[1:]
            super().__init__([one.detach().clone() for one in self.layers], lr=0.1)

        def zero_grad(self):
            for one in self.layers:
                one.grad = None

    def script(run, point):
        for ids in run.batches([IDS]):
            backward(run, ids), step(run)
        return [one.grad for one in run.module[2].parameters()]

    assert train(team, tmp_path, "run", script, local=Masters) == [None, None]


def test_a_wrapper_keeps_gradients_of_zeros_if_the_script_asks(team, tmp_path):
    class Passing(torch.optim.SGD):
        def zero_grad(self, set_to_none=True):
            super().zero_grad(set_to_none)

    def script(run, point):
        for ids in run.batches([IDS]):
            backward(run, ids), run.optimizer.step(), run.optimizer.zero_grad(set_to_none=False)
        return run.module[2].bias.grad

    assert train(team, tmp_path, "run", script, local=lambda some: Passing(some, lr=0.1)) == 0
