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
