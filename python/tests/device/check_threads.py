"""A thread that has not selected its rank's device would get a context on the first GPU, and take memory there."""

import os
import subprocess
import sys
import tempfile

import pytest
import torch
from check_steps import Clicks, batches, counted
from on_device import DEVICE, traffic
from torch_models import ADAGRAD, on_ranks

import evershard as es
import evershard.torch as est


def train(cluster, name, directory, device):
    options = {"local": torch.optim.Adam, "device": device, "directory": directory, "overlap": True}
    with est.Run(cluster, name, Clicks(2), ADAGRAD, **options) as run:
        for ids in run.batches(batches(2) * 3):
            run.model(ids).backward()
            run.optimizer.step()
            run.optimizer.zero_grad()
    assert run.step == 15


@counted
@pytest.mark.parametrize("use", ["kernel", "copy", "event", "pinning"])
def test_the_simulated_device_notices_a_careless_thread(careless_threads, use):
    tensor, event = torch.ones(2, device=DEVICE), torch.get_device_module(DEVICE).Event()
    call = {"kernel": tensor.neg, "copy": tensor.cpu, "event": event.synchronize, "pinning": torch.ones(2).pin_memory}
    on_ranks(1, lambda _: call[use]())
    assert "has not selected the device" in careless_threads.read_text()
    careless_threads.write_text("")


def test_a_run_with_overlap_uses_only_its_own_device(small, name, tmp_path):
    """On the simulated device, the fixture `careless_threads` checks that."""
    if traffic is not None:
        return train(small, name, tmp_path, DEVICE)
    if DEVICE.type != "cuda" or torch.cuda.device_count() < 2:
        pytest.skip("this needs two GPUs with CUDA")
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join(sys.path), "EVERSHARD_TEST_DEVICE": "cuda:1"}
    # Before the imports, which use the device.
    code = "import runpy, sys, torch; torch.cuda.set_device(1); runpy.run_path(sys.argv[1], run_name='__main__')"
    subprocess.run([sys.executable, "-c", code, __file__, small.endpoints[0], name], env=environment, check=True)


if __name__ == "__main__":
    with es.connect(sys.argv[-2]) as cluster, tempfile.TemporaryDirectory() as directory:
        train(cluster, sys.argv[-1], directory, DEVICE)
    assert [torch._C._cuda_hasPrimaryContext(index) for index in (0, 1)] == [False, True]
