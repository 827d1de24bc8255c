"""Frozen layers on the device: it checks them itself, and they cross to the host only for their upload."""

import contextlib
import random
import threading

import pytest
import torch
from check_steps import counted
from on_device import DEVICE, traffic
from test_frozen import MIB, Model, assert_same, layers, loaded, state_size, train
from test_run import IDS, RULE, Crash, sgd, team  # noqa: F401
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

import evershard as es
import evershard.torch as est
from evershard._local_state import devices
from evershard._local_state.frozen import fingerprints
from evershard._local_state.frozen.checksums import checksums_of
from evershard._local_state.frozen.watching import Watcher
from evershard.job import step_of

# ruff: noqa: F811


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


class Moved(TorchDispatchMode):
    """Adds up the bytes that operators read and write on the device."""

    total = 0

    def __torch_dispatch__(self, operator, types, args=(), kwargs=None):
        result = operator(*args, **(kwargs or {}))
        if not operator.is_view:
            tensors = [one for one in tree_leaves((args, kwargs, result)) if isinstance(one, torch.Tensor)]
            self.total += sum(one.nbytes for one in tensors if not one.is_cpu)
        return result


def weights():
    draw = torch.Generator().manual_seed(0)
    tensors = [torch.randn(shape, generator=draw) for shape in ((1024, 1024), (257, 1001), (64, 32, 3, 3))]
    plain, odd, kernel = (one.to(DEVICE) for one in tensors)
    return {"plain": plain, "odd": odd.bfloat16().t(), "kernel": kernel.contiguous(memory_format=torch.channels_last)}


def test_a_check_reads_the_layers_once():
    tensors, watcher = weights(), Watcher()
    first = watcher.settled(tensors, 0, is_start=True)
    with Moved() as moved:
        assert watcher.settled(tensors, 1) == first
        watcher.check.start()
    ratio = moved.total / sum(one.nbytes for one in tensors.values())
    print(f"a check moves {ratio:.3f} times the frozen layers' size")
    assert 1 <= ratio <= 1.2


@pytest.mark.parametrize("has_product", [True, False])
def test_a_fingerprint_changes_with_bits_signs_and_swaps(monkeypatch, has_product):
    def fingerprint():
        taken = fingerprints.Fingerprints({"": data}, devices.Staging())
        taken.result()
        # The host must find the same one in its copy.
        assert taken.values_of("") is not None
        return taken.result()[""]

    if not has_product:
        monkeypatch.setattr(fingerprints, "_columns_on", lambda _: None)
    monkeypatch.setattr(fingerprints, "_PIECE_BYTES", 600 << 10)
    # It is not aligned for the product.
    data, draw = torch.randn(200_004, generator=torch.Generator().manual_seed(0)).to(DEVICE)[1:], random.Random(0)
    seen, raw = [fingerprint()], data.view(torch.uint8)
    assert fingerprint() == seen[0]
    for at in (0, len(raw) - 1, *draw.sample(range(len(raw)), 20)):
        raw[at : at + 1] ^= 1 << draw.randrange(8)
        seen.append(fingerprint())
    for size in (1, 2, 256, 1024, 32 * 256):
        data[: 2 * size] = data[: 2 * size].roll(size)
        seen.append(fingerprint())
        data[: 2 * size].neg_()
        seen.append(fingerprint())
    assert len(set(seen)) == len(seen)


def record_waits(monkeypatch):
    """The result has an entry for each wait of the training thread. Of a real device, it sees only those for events."""

    def wait(*args):
        found.extend([args] * (threading.current_thread() is threading.main_thread()))
        return original(*args)

    module, found = torch.get_device_module(DEVICE), []
    owner, name = (module.Event, "synchronize") if traffic is None else (module.Stream, "wait")
    original = getattr(owner, name)
    monkeypatch.setattr(owner, name, wait)
    return found


@pytest.mark.parametrize("overlap", [False, True])
def test_the_check_adds_no_wait(team, monkeypatch, overlap):
    def count(name, large):
        counts = []
        train(team, 9, Model(large=large), lambda _: counts.append(len(waits)), name, device=DEVICE, overlap=overlap)
        return counts[-1] - counts[4]

    waits = record_waits(monkeypatch)
    # The smaller layers are not worth an upload, and so have no check.
    assert count("checked", 1024) == count("copied", 512) == (0 if overlap else 4)


@pytest.mark.parametrize("steps", [(6,), (6, 7), (6, 7, 8)])
def test_a_write_that_is_found_behind_the_next_step_is_in_its_own_commit(team, steps):
    def in_step(run):
        if run.step in steps:
            run.module.large.data[500, 3] += 1
            run.module.tied.data[9].neg_()
        if run.step == 6:
            committed.update(on_host(run.module))
        if run.step == 7:
            step_of(run.optimizer.worker).drain()
            assert_same(loaded(team), committed)

    model, committed = Model(), {}
    model.large.data = model.large.data.t()
    run = train(team, 9, model, in_step, device=DEVICE, overlap=True)
    assert_same(loaded(team), on_host(run.module))


@counted
@pytest.mark.parametrize("is_hidden", [False, True])
def test_values_that_the_next_step_overwrites_at_once_are_never_replaced_by_others(team, monkeypatch, is_hidden):
    """The thread that would copy them is late. A write that PyTorch counts makes the commit wait for the check."""

    def late(*args, values_of=fingerprints.Fingerprints.values_of):
        assert has_written.wait(30)
        return values_of(*args)

    def start(name, crash_at=None, overlap=True):
        options = {"local": sgd, "device": DEVICE, "overlap": overlap}
        with contextlib.suppress(Crash), est.Run(team, name, Model(), RULE, **options) as run:
            for _ in run.batches(range(9)):
                if run.step >= 5:
                    (run.module.large.data if is_hidden else run.module.large)[500, 3] += 1
                if run.step == 6:
                    has_written.set()
                run.model(IDS).backward()
                run.optimizer.step()
                run.optimizer.zero_grad()
                if run.step == crash_at:
                    raise Crash
        return on_host(run.module)

    has_written = threading.Event()
    monkeypatch.setattr(fingerprints.Fingerprints, "values_of", late)
    with pytest.raises(RuntimeError, match="parameter 'large' through") if is_hidden else contextlib.nullcontext():
        start("run", crash_at=7)
    assert_same(start("run"), start("calm", overlap=False))
