"""The guide's example for FSDP2, which does not move the tables that it ignores."""

import pathlib

import pytest
import torch
import torch.distributed as dist
from on_device import BACKEND, DEVICE
from torch import nn
from torch_models import DIM, ROWS

import evershard as es
import evershard.torch as est


@pytest.mark.skipif(torch.__version__ < "2.7", reason="fully_shard has no ignored_params")
def test_the_guides_lookups_are_on_the_device_of_the_shards(small, name, tmp_path, monkeypatch):
    from torch.distributed.fsdp import fully_shard

    page = (pathlib.Path(__file__).parents[3] / "docs/guide/gpu.md").read_text()
    # The simulated process group lacks the collectives of a forward pass.
    code = page.split("## FSDP2")[1].split("```py\n")[1].split("with est.Run")[0]
    model = nn.Module()
    model.user, model.item, model.head = nn.Embedding(ROWS, DIM), nn.Embedding(ROWS, DIM), nn.Linear(DIM, 1)
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    monkeypatch.setenv("TORCH_FR_BUFFER_SIZE", "0")
    dist.init_process_group(BACKEND, f"file://{tmp_path}/store", rank=0, world_size=1)
    try:
        names = {"es": es, "est": est, "cluster": small, "model": model, "fully_shard": fully_shard}
        exec(code.replace('"cuda"', f'"{DEVICE.type}"').replace('"sharded"', repr(name)), names)
        with torch.no_grad():
            assert model.user(torch.arange(2)).device == model.head.weight.to_local().device == DEVICE
    finally:
        dist.destroy_process_group()
