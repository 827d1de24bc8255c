"""Sizes and indices may be NumPy or tensor integers, as in PyTorch."""

import pickle

import numpy as np
import pytest
import torch
from test_run import IDS, ROWS, RULE, sgd, team, weights  # noqa: F401
from torch import nn

import evershard as es
import evershard.torch as est

# ruff: noqa: F811

pytestmark = pytest.mark.parametrize("integer", [np.uint8, torch.tensor])


def new_model(integer, kind=nn.Embedding, device="cpu"):
    torch.manual_seed(0)
    return nn.Sequential(kind(integer(ROWS), integer(3), padding_idx=integer(2), device=device), nn.Linear(3, 1))


def step(model, optimizer):
    model(IDS.view(-1, 2)).pow(2).mean().backward(), optimizer.step(), optimizer.zero_grad()


@pytest.mark.parametrize("kind", [nn.Embedding, nn.EmbeddingBag])
def test_a_run_trains_resumes_loads_and_is_copied(team, tmp_path, integer, kind):
    expected = new_model(int, kind)
    for epochs in (1, 2):
        step(expected, sgd(expected.parameters()))
        with est.Run(team, "run", new_model(integer, kind), RULE, local=sgd, directory=tmp_path) as run:
            for _ in run.epochs(integer(epochs)):
                for _ in run.batches([IDS], staleness=integer(0)):
                    step(run.model, run.optimizer)
    run.module.load_state_dict(run.module.state_dict())
    loaded = est.load(team, "run", new_model(integer, kind))
    with est.Run(team, "copy", new_model(integer, kind), RULE, local=sgd, start_from="run", directory=tmp_path) as copy:
        for model in (run.materialize(), est.materialize(loaded), copy.materialize()):
            torch.testing.assert_close(weights(model), weights(expected))


def test_generated_rows_and_independent_workers(team, tmp_path, integer):
    options = {"rank": integer(0), "workers": integer(1), "staleness": integer(1), "dense": RULE}
    with est.Run(team, "run", new_model(integer, device="meta"), RULE, directory=tmp_path, **options) as run:
        for _ in run.batches([IDS]):
            step(run.model, run.optimizer)
    assert run.materialize()[0].weight.any(1).tolist() == [at != 2 for at in range(ROWS)]


def test_own_modules_and_functions_of_the_weight(team, integer):
    options = {"table": "rows", "cluster": team, "optimizer": RULE, "initializer": es.Normal(std=1.0, seed=1)}
    module = est.Embedding(integer(ROWS), integer(3), integer(2), **options)
    optimizer, before = est.Optimizer(module), module(IDS).detach()
    assert before.any(1).tolist() == [at != 2 for at in range(ROWS)]
    assert torch.equal(module.weight[integer(5)], before[5])
    nn.functional.embedding(IDS, module.weight, padding_idx=integer(4)).sum().backward(), optimizer.step()
    assert (module(IDS) == before).all(1).nonzero().flatten().tolist() == [2, 4]
    with pytest.raises(IndexError, match=f"for {ROWS} embeddings"):
        module(IDS + 1)
    module.num_embeddings = integer(ROWS)
    assert pickle.loads(pickle.dumps(module)).weight.shape == (ROWS, 3)
