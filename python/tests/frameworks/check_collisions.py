"""A model with TorchRec's managed collisions restarts to the bits of an undisturbed run, at any step."""

import contextlib

import pytest
import torch
from torch import nn

import evershard as es
import evershard.torch as est

torchrec = pytest.importorskip("torchrec")
ROWS, STEPS, INTERVAL = 12, 9, 3


class Stop(Exception):
    pass


class Model(nn.Module):
    def __init__(self, policy):
        from torchrec.modules import mc_embedding_modules, mc_modules

        super().__init__()
        torch.manual_seed(0)
        tables = [torchrec.EmbeddingBagConfig(ROWS, 4, "t", feature_names=["f"])]
        eviction = getattr(mc_modules, f"{policy}_EvictionPolicy")()
        collisions = {"t": mc_modules.MCHManagedCollisionModule(ROWS, torch.device("cpu"), eviction, INTERVAL)}
        self.bags = mc_embedding_modules.ManagedCollisionEmbeddingBagCollection(
            torchrec.EmbeddingBagCollection(tables), mc_modules.ManagedCollisionCollection(collisions, tables)
        )
        self.head = nn.Linear(4, 1)

    def forward(self, step):
        # The first batch decides how many ids the module collects, and the later ones exceed that.
        count = 4 + step
        ids = torch.randint(30, (2 * count,), generator=torch.Generator().manual_seed(step)) * 10**9
        features = torchrec.KeyedJaggedTensor(["f"], ids, lengths=torch.full((count,), 2))
        return self.head(self.bags(features)[0].values()).sin().sum()


def local(parameters):
    return torch.optim.SGD(parameters, lr=0.1)


def train(model, optimizer, step, stop=None):
    model(step).backward()
    if step == stop:
        raise Stop
    optimizer.step()
    optimizer.zero_grad()


def in_run(cluster, name, model, stop, directory):
    with est.Run(cluster, name, model, es.SGD(lr=0.1), local=local, directory=directory, overlap=True) as run:
        for step in run.batches(range(STEPS)):
            train(model, run.optimizer, step, stop)


def in_job(cluster, name, model, stop, directory):
    est.convert(model, cluster, es.SGD(lr=0.1), name=name, if_exists="resume")
    with cluster.job(name, 1, on_dead_worker="wait").worker(0) as worker:
        optimizer = est.Optimizer(model, worker, local=local(model.parameters()))
        for step in range(est.resume(worker, model, optimizer, directory=directory), STEPS):
            train(model, optimizer, step, stop)
            worker.tick()


@pytest.mark.parametrize("start", [in_run, in_job])
@pytest.mark.parametrize("policy", ["LFU", "LRU", "DistanceLFU"])
@pytest.mark.parametrize("stops", [(1,), (3,), (2, 4, 7)])
def test_managed_collisions_restart_exactly(small, name, tmp_path, start, policy, stops):
    whole = Model(policy)
    start(small, f"{name}-whole", whole, None, tmp_path)
    for stop in (*stops, None):
        model = Model(policy)
        with contextlib.nullcontext() if stop is None else pytest.raises(Stop):
            start(small, name, model, stop, tmp_path)
    plain = Model(policy)
    optimizer = local(plain.parameters())
    for step in range(STEPS):
        train(plain, optimizer, step)
    state = est.materialize(model).state_dict()
    torch.testing.assert_close(state, est.materialize(whole).state_dict(), rtol=0, atol=0)
    torch.testing.assert_close(state, plain.state_dict(), rtol=0, atol=1e-5)
