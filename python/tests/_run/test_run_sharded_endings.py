"""Readers get the layers with which the ranks of FSDP2 leave a run's block."""

import contextlib
import os
import sys

import forks
import pytest
import torch
import torch.distributed as dist
from test_run import IDS, team  # noqa: F401
from test_run_script_changes import loop, new_model, open_run
from torch.distributed import fsdp

import evershard as es
import evershard.torch as est
from evershard._local_state.table import Note, StateTable

# ruff: noqa: F811


def build():
    model = new_model()
    model[1] = torch.nn.Linear(3, 2)
    return model


def sharded():
    model = build()
    fsdp.fully_shard(model, mesh=dist.init_device_mesh("cpu", (2,)), ignored_params={model[0].weight})
    return model


def start(cluster, change, **options):
    """Returns the live weight of the layer, which readers must have too."""
    model = sharded()
    with open_run(cluster, model=model, **options) as run:
        loop(run, [IDS[dist.get_rank() :: 2]])
        with torch.no_grad():
            change(model[1].weight.to_local())
    live = model[1].weight.full_tensor()
    dist.barrier()
    assert torch.equal(est.load(cluster, "run", build())[1].weight, live)
    dist.barrier()
    return live


def double_on_the_second(shard):
    shard.mul_(1 + dist.get_rank())


def main(endpoints, namespace, home):
    dist.init_process_group("gloo", f"file://{home}/store", rank=int(os.environ["RANK"]), world_size=2)
    cluster = es.connect(endpoints, namespace=namespace)
    trained = start(cluster, lambda _: None)
    assert not StateTable(cluster, "run").read(Note.LOADS), "unchanged layers are not stored again"
    changed = start(cluster, double_on_the_second, directory=f"{home}/another host")
    assert torch.equal(changed, trained * torch.tensor([[1], [2]]))
    assert torch.equal(start(cluster, lambda _: None), trained)
    start(cluster, double_on_the_second, stage="stepwise", resident=False)

    refusal = contextlib.nullcontext() if dist.get_rank() else pytest.raises(RuntimeError, match="process group")
    with refusal, open_run(cluster, "late", sharded()) as run:
        loop(run, [IDS])
        run.module[1].weight.data.mul_(2)
        dist.destroy_process_group()
    os._exit(0)


@pytest.mark.skipif(torch.__version__ < "2.7", reason="fully_shard() has no ignored_params")
def test_a_change_to_one_ranks_shard_reaches_readers(team, tmp_path):
    environments = [{"GLOO_SOCKET_IFNAME": "lo", "RANK": rank, "WORLD_SIZE": "2"} for rank in "01"]
    arguments = [__file__, ",".join(team.endpoints), team.namespace, tmp_path]
    done = forks.run_together(arguments, environments, 120, needs_all=True)
    assert not any(one.returncode for one in done), "".join(one.stderr for one in done)


if __name__ == "__main__":
    main(*sys.argv[1:])
