"""Runs a function of a check's file in a process for each rank, with a process group on the device."""

import os
import subprocess
import sys

import pytest
import torch
import torch.distributed as dist
from on_device import BACKEND, DEVICE, traffic

import evershard as es


def run_ranks(file, count, cluster, name, directory):
    """The file must call `as_rank`."""
    if traffic is None and torch.get_device_module(DEVICE).device_count() < count:
        pytest.skip(f"this needs {count} devices")
    environment = {**os.environ, "GLOO_SOCKET_IFNAME": "lo", "PYTHONPATH": os.pathsep.join(sys.path)}
    # PyTorch's flight recorder cannot attach to the simulated process group.
    environment["TORCH_FR_BUFFER_SIZE"] = "0"
    command = [sys.executable, file, cluster.endpoints[0], name, directory, str(count)]
    ranks = [subprocess.Popen([*command, str(rank)], env=environment) for rank in range(count)]
    try:
        assert [rank.wait(300) for rank in ranks] == [0] * count
    finally:
        for rank in ranks:
            rank.kill()


def as_rank(main):
    """Calls it with the cluster, the test's name and directory, and this rank's device."""
    endpoint, name, directory, count, rank = sys.argv[1:]
    device = DEVICE if traffic is not None else torch.device(DEVICE.type, int(rank))
    torch.get_device_module(device).set_device(device)
    dist.init_process_group(BACKEND, f"file://{directory}/store", rank=int(rank), world_size=int(count))
    with es.connect(endpoint) as cluster:
        main(cluster, name, directory, device)
    dist.destroy_process_group()
