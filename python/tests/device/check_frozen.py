"""Frozen layers on the device: it checks them itself, and they cross to the host only for their upload."""

import torch
from on_device import DEVICE
from test_frozen import MIB, Model, assert_same, layers, loaded, state_size, train

import evershard as es
from evershard._local_state.frozen.checksums import checksums_of


def on_host(model):
    return {key: one.cpu() for key, one in layers(model).items()}


def test_the_device_computes_the_hosts_checksum():
    draw = torch.Generator().manual_seed(0)
    tensors = [torch.randn(size, generator=draw) for size in (3, 1024, 1025, 4 * MIB + 1027)]
    tensors += [torch.randn(301, 257, generator=draw).bfloat16().t(), torch.rand(9001, generator=draw) > 0.5]
    assert checksums_of([one.to(DEVICE) for one in tensors]) == checksums_of(tensors)


def test_a_write_through_data_is_in_the_next_commit(small, name):
    def in_step(run):
        if run.step > 1:
            sizes.append(state_size(run))
        if run.step == 3:
            run.module.large.data[500, 3] += 1

    sizes = []
    with es.connect(small.endpoints, namespace=name) as cluster:
        expected = on_host(train(cluster, 4, in_step=in_step, device=DEVICE, overlap=True).module)
        assert max(sizes[:2]) < MIB < sizes[2]
        assert_same(loaded(cluster), expected)
        restarted = train(cluster, 4, Model(base=7), device=DEVICE).module
    assert restarted.small.device == DEVICE
    assert_same(on_host(restarted), expected)
