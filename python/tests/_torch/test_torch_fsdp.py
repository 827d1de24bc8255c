"""FSDP2 on two ranks, with the tables as its ignored parameters."""

import copy
import datetime
import multiprocessing
import os
import warnings

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch_models import ADAGRAD, Net, adagrad, batch

import evershard as es
import evershard.torch as est

STEPS = 4


@pytest.mark.skipif(torch.__version__ < "2.7", reason="fully_shard() has no ignored_params")
def test_fsdp_trains_clips_and_resumes(small, name, tmp_path):
    context = multiprocessing.get_context("forkserver")
    ranks = [context.Process(target=main, args=(small.endpoints[0], name, tmp_path, rank)) for rank in range(2)]
    for rank in ranks:
        rank.start()
    try:
        for rank in ranks:
            rank.join(300)
        assert [rank.exitcode for rank in ranks] == [0, 0]
    finally:
        for rank in ranks:
            rank.kill()


def make():
    torch.manual_seed(0)
    model = Net()
    model.head = nn.Sequential(nn.Linear(4, 6), nn.Linear(6, 1))
    return model


def shard(model, ignored):
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard

    return fully_shard(model, mesh=init_device_mesh("cpu", (2,)), ignored_params=ignored)


def train(cluster, name, directory, rank, stop, distributed, foreach):
    """Returns the norms of its steps, and the parameters."""
    model = est.convert(make(), cluster, ADAGRAD, name=name, if_exists="resume")
    shard(model, {model.user.weight, model.item.weight})
    norms = []
    with cluster.job(name, 2).worker(rank) as worker:
        optimizer = est.Optimizer(model, worker, local=adagrad(model), distributed=distributed)
        start = est.resume(worker, model, optimizer, directory=directory)
        for ids in est.pipeline(model, [batch(2 * step + rank) for step in range(start, stop)]):
            model(ids).backward()
            norms.append(nn.utils.clip_grad_norm_(model.parameters(), 0.2, foreach=foreach).full_tensor())
            optimizer.step()
            optimizer.zero_grad()
            worker.tick()
    return norms, [one.full_tensor() if hasattr(one, "full_tensor") else one.clone() for one in model.parameters()]


def main(endpoint, name, directory, rank):
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    warnings.simplefilter("error", es.StateWarning)
    dist.init_process_group("gloo", f"file://{directory}/store", datetime.timedelta(seconds=120), 2, rank)
    plain, norms = make(), []
    optimizer = adagrad(plain)
    for step in range(STEPS):
        ((plain(batch(2 * step)) + plain(batch(2 * step + 1))) / 2).backward()
        norms.append(nn.utils.clip_grad_norm_(plain.parameters(), 0.2))
        optimizer.step()
        optimizer.zero_grad()
    assert min(norms) > 0.2
    with es.connect(endpoint) as cluster:
        for number, options in enumerate([(True, None), ("sharded", True)]):
            first, _ = train(cluster, f"{name}-{number}", directory, rank, STEPS // 2, *options)
            rest, parameters = train(cluster, f"{name}-{number}", directory, rank, STEPS, *options)
            torch.testing.assert_close([first + rest, parameters], [norms, list(plain.parameters())])

        sharded = shard(make(), None)
        with pytest.warns(es.ModelWarning, match="stays local because its weight is sharded"):
            est.convert(sharded, cluster, ADAGRAD, name=f"{name}-late")
        with pytest.raises(TypeError, match="full_tensor"):
            est.Embedding.from_pretrained(sharded.user.weight, table=f"{name}-pretrained", cluster=cluster)
        with pytest.raises(TypeError, match="full_tensor"):
            est.DenseParameters(sharded.head, cluster, f"{name}-dense", optimizer=ADAGRAD)
        with pytest.raises(AttributeError, match="ignored_params"):
            shard(est.convert(copy.deepcopy(plain), cluster, ADAGRAD, name=f"{name}-all"), None)
    dist.destroy_process_group()
