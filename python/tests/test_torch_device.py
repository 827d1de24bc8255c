"""Reentrant checkpointing on a simulated device, whose backward pass runs on another thread, as a GPU's does.

A process can register only one such device, so the test runs this file.
"""

import subprocess
import sys
import threading

import pytest
import torch
from torch.utils import backend_registration
from torch.utils._pytree import tree_map
from torch.utils.checkpoint import checkpoint

import evershard as es
import evershard.torch as est


def test_a_block_that_takes_only_ids_gets_its_gradient(small, name):
    if not hasattr(backend_registration, "_setup_privateuseone_for_python_backend"):
        pytest.skip("this PyTorch cannot simulate a device")
    table = small.create_table(name, 1, es.SGD(lr=1.0), es.Zeros())
    subprocess.run([sys.executable, __file__, small.endpoints[0], name], check=True, timeout=120)
    assert table.pull([1]).item() == -3


class OnDevice(torch.Tensor):
    __torch_function__ = torch._C._disabled_torch_function_impl

    def __new__(cls, values):
        tensor = torch.Tensor._make_wrapper_subclass(cls, values.shape, dtype=values.dtype, device="simulated:0")
        tensor.on_cpu = values
        return tensor

    @classmethod
    def __torch_dispatch__(cls, func, types, args=(), kwargs=None):
        result = func(*tree_map(lambda value: getattr(value, "on_cpu", value), args), **(kwargs or {}))
        return tree_map(lambda value: cls(value) if isinstance(value, torch.Tensor) else value, result)


class ToDevice(torch.autograd.Function):
    forward = staticmethod(lambda ctx, values: OnDevice(values.detach()))
    backward = staticmethod(lambda ctx, grad: grad.on_cpu)


class ToCpu(torch.autograd.Function):
    forward = staticmethod(lambda ctx, values: values.on_cpu.clone())
    backward = staticmethod(lambda ctx, grad: OnDevice(grad))


if __name__ == "__main__":
    backend_registration._setup_privateuseone_for_python_backend(rename="simulated")
    torch.simulated.get_amp_supported_dtype = lambda: [torch.float16]
    module, threads = est.Embedding(table=es.connect(sys.argv[1]).table(sys.argv[2])), set()

    def block(_):
        threads.add(threading.get_ident())
        return ToDevice.apply(module([1]))

    for _ in range(3):
        dummy = torch.ones(1, requires_grad=True)
        ToCpu.apply(checkpoint(block, dummy, use_reentrant=True, preserve_rng_state=False)).sum().backward()
    assert len(threads) == 2
