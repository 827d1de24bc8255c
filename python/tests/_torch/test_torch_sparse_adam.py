"""`es.SparseAdam` against ``torch.optim.SparseAdam``."""

import contextlib
import copy

import pytest
import torch
from torch import nn
from torch_models import DIM, ROWS, assert_same, batch, pair

import evershard as es
import evershard.torch as est

RULE = es.SparseAdam(lr=0.02)


def make():
    return nn.Embedding(ROWS, DIM, sparse=True)


def plain_optimizer(model):
    return torch.optim.SparseAdam(list(model.parameters()), lr=RULE.lr)


def train(model, optimizer, steps, worker=None):
    for step in steps:
        # Gradients this small show where eps is added.
        (model(batch(step)[0]).square().sum() * 1e-6).backward()
        optimizer.step()
        optimizer.zero_grad()
        optimizer.param_groups[0]["lr"] *= 0.5 if step == 20 else 1
        if worker is not None:
            worker.tick()


@pytest.mark.filterwarnings("error::UserWarning")
@pytest.mark.parametrize("staleness", [None, 0, 2])
def test_rarely_used_rows_take_the_same_steps(small, name, staleness):
    ours, plain = pair(small, name, make, RULE)
    job = None if staleness is None else small.job(name, 1, staleness=staleness)
    with job.worker(0) if job else contextlib.nullcontext() as worker:
        train(ours, est.Optimizer(ours, worker), range(40), worker)
    train(plain, plain_optimizer(plain), range(40))
    assert_same(ours, plain)


@pytest.fixture
def private(small, name):
    """A namespace whose checkpoints do not include the tables and jobs of other tests."""
    with es.connect(small.endpoints, namespace=name) as cluster:
        yield cluster


def test_the_step_count_follows_a_conversion_and_a_checkpoint(private, name, tmp_path):
    torch.manual_seed(0)
    plain = make()
    ours = copy.deepcopy(plain)
    train(plain, plain_optimizer(plain), range(18))
    before = plain_optimizer(ours)
    train(ours, before, range(6))
    est.include_tables(est.convert(ours, private, RULE, name=name), tmp_path.as_uri())
    optimizer = est.Optimizer(ours)
    train(ours, optimizer, range(6, 12))
    saved = copy.deepcopy((ours.state_dict(), optimizer.state_dict()))
    train(ours, optimizer, range(5))
    ours.load_state_dict(saved[0])
    optimizer.load_state_dict(saved[1])
    train(ours, optimizer, range(12, 18))
    assert_same(ours, plain)


def test_a_push_without_a_step_count_is_refused(small, name):
    table = small.create_table(name, 1, RULE)
    with es.connect(small.endpoints) as other:
        for handle in (table, other.table(name)):
            with pytest.raises(es.InvalidArgument, match="step count"):
                handle.push([1], [[1.0]])


class Tasks(nn.Module):
    """One table has a gradient in every third step, and one only from step 7 on."""

    def __init__(self, dim=DIM):
        torch.manual_seed(0)
        super().__init__()
        self.always, self.rare = make(), make()
        self.late = nn.Embedding(ROWS, dim, sparse=True)

    def forward(self, step):
        used = [self.always, *[self.rare] * (step % 3 == 0), *[self.late] * (step >= 7)]
        return sum(table(batch(step)[0]).square().sum() for table in used)


def take_steps(model, optimizer, steps):
    for step in steps:
        model(step).backward()
        optimizer.step()
        optimizer.zero_grad()


@pytest.mark.filterwarnings("error::UserWarning")
@pytest.mark.parametrize("overlap", [None, False, True])
def test_tables_that_skip_steps_count_their_own_through_restarts(private, tmp_path, overlap):
    for limit in (5, 9, 12):
        with est.Run(private, "run", Tasks(), RULE, directory=tmp_path, overlap=overlap) as run:
            take_steps(run.model, run.optimizer, run.batches(range(limit)))
    plain = Tasks()
    take_steps(plain, plain_optimizer(plain), range(12))
    torch.testing.assert_close(run.materialize().state_dict(), plain.state_dict())


def test_a_reshaped_table_and_a_rebuilt_optimizer_count_from_zero(private, tmp_path):
    with est.Run(private, "run", Tasks(), RULE, directory=tmp_path) as run:
        take_steps(run.model, run.optimizer, run.batches(range(9)))
    options = {"stage": "wider", "migrate": {"late": None}, "directory": tmp_path}
    with est.Run(private, "run", Tasks(DIM + 1), RULE, **options) as run:
        take_steps(run.model, run.optimizer, run.batches(range(9, 12)))
        run.rebuild_optimizer()
        take_steps(run.model, run.optimizer, run.batches(range(12, 16)))
    plain = Tasks()
    optimizer = plain_optimizer(plain)
    take_steps(plain, optimizer, range(9))
    plain.late = Tasks(DIM + 1).late
    optimizer.param_groups[0]["params"][-1] = plain.late.weight
    take_steps(plain, optimizer, range(9, 12))
    take_steps(plain, plain_optimizer(plain), range(12, 16))
    torch.testing.assert_close(run.materialize().state_dict(), plain.state_dict())


def test_a_step_that_a_new_worker_repeats_counts_once(small, name):
    ours, plain = pair(small, name, make, RULE)
    job = small.job(name, 1)
    optimizer = est.Optimizer(ours, job.worker(0))
    train(ours, optimizer, range(2), optimizer.worker)
    train(ours, optimizer, [2])
    with job.worker(0) as optimizer.worker:
        train(ours, optimizer, range(2, 5), optimizer.worker)
    train(plain, plain_optimizer(plain), range(5))
    assert_same(ours, plain)
