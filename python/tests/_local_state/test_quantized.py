"""Frozen parameters of tensor subclasses, and frozen memory that must not be written.

frameworks/check_quantized_bases.py runs the same checks with the real libraries.
"""

import contextlib
import sys
import warnings

import forks
import numpy as np
import pytest
import torch
from test_frozen import MIB, state_size
from test_run import Crash, team  # noqa: F401
from torch import nn

import evershard as es
import evershard.torch as est

# ruff: noqa: F811

WIDTH = 256
IDS = torch.arange(6).view(2, 3)


class Bytes(nn.Parameter):
    """It has memory of its own, as the parameters of bitsandbytes do."""

    def dequantize(self):
        return self.data.float() / 4096


class Scaled(torch.Tensor):
    """A wrapper, as the tensors of torchao are."""

    def __new__(cls, codes, scales):
        return cls._make_wrapper_subclass(cls, codes.shape, dtype=scales.dtype, device=codes.device)

    def __init__(self, codes, scales):
        self.codes, self.scales = codes, scales

    def __tensor_flatten__(self):
        return ["codes", "scales"], None

    @staticmethod
    def __tensor_unflatten__(inner, *_):
        return Scaled(**inner)

    @classmethod
    def __torch_dispatch__(cls, operator, types, args=(), kwargs=None):
        if operator is torch.ops.aten.copy_.default:
            args[0].codes.copy_(args[1].codes), args[0].scales.copy_(args[1].scales)
            return args[0]
        return Scaled(*(operator(one, *args[1:], **(kwargs or {})) for one in (args[0].codes, args[0].scales)))

    def dequantize(self):
        return self.codes * self.scales


class Layer(nn.Module):
    def __init__(self, kind, outputs, device="cpu"):
        super().__init__()
        codes = torch.randint(-128, 128, (outputs, WIDTH), dtype=torch.int8).to(device)
        wrapper = Scaled(codes, (torch.rand(outputs, 1) / 4096).to(device))
        self.weight = Bytes(codes, requires_grad=False) if kind is Bytes else nn.Parameter(wrapper, requires_grad=False)

    def forward(self, rows):
        return rows @ self.weight.dequantize().t()


def check_restarts(cluster, make_layer, outputs, device="cpu"):
    """`make_layer` draws a frozen layer with that many outputs. Returns the size of a commit's state."""

    def build(seed):
        torch.manual_seed(seed)
        base = make_layer(outputs)
        torch.manual_seed(0)
        return nn.Sequential(nn.EmbeddingBag(10, WIDTH), base, nn.Linear(outputs, 1).to(device))

    def train(name, seed, crash_at=None):
        model = build(seed)
        est.convert(model, cluster, es.SGD(lr=0.01), name=name, if_exists="resume")[0].to(device)
        with contextlib.suppress(Crash), est.Run(cluster, name, model, **options) as run:
            for ids in run.batches([IDS] * 5):
                run.model(ids).square().mean().backward()
                run.optimizer.step()
                run.optimizer.zero_grad()
                if run.step == 2:
                    sizes.append(state_size(run))
                if run.step == crash_at:
                    raise Crash
        return output_of(model)

    def output_of(model):
        # bitsandbytes has other kernels for inference.
        rows = model[0](IDS).detach().to(device).requires_grad_()
        return model[1:].train()(rows).detach().cpu()

    sizes, options = [], {"local": torch.optim.Adam, "harmless": ["sizes"]}
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", UserWarning)
        warnings.simplefilter("error", es.StateWarning)
        expected = train("calm", 1)
        # An exception returns the model to its last commit.
        assert torch.equal(train("run", 1, crash_at=2), output_of(est.load(cluster, "run", build(1))))
        train("run", 1, crash_at=3)
        # This start builds other frozen values, so they must come from the cluster.
        assert torch.equal(train("run", 2), expected)
        assert torch.equal(output_of(est.load(cluster, "run", build(3))), expected)
    return max(sizes)


@pytest.mark.parametrize("outputs", [8, 17_000])
@pytest.mark.parametrize("kind", [Bytes, Scaled])
def test_a_quantized_base_trains_restarts_and_is_stored_once(team, kind, outputs):
    assert check_restarts(team, lambda outputs: Layer(kind, outputs), outputs) < MIB // 4


def main(endpoint, namespace, path):
    """Prints the sums of a small and a large layer and a buffer, and which of them still map the file."""
    warnings.filterwarnings("ignore", "The given NumPy array is not writable")
    mapped = torch.from_numpy(np.load(path, mmap_mode="r"))
    model = nn.Sequential(nn.EmbeddingBag(10, 4), nn.Linear(4, 1))
    parts = {"small": mapped[:10], "large": mapped[20:], "table": mapped[10:20]}
    model.small, model.large = (nn.Parameter(parts[key][:], requires_grad=False) for key in ("small", "large"))
    model.register_buffer("table", parts["table"][:])
    cluster = es.connect(endpoint, namespace=namespace)
    with contextlib.suppress(Crash), est.Run(cluster, "run", model, es.SGD(lr=0.1), local=torch.optim.Adam) as run:
        first = None
        for ids in run.batches([IDS] * 99):
            first = run.step if first is None else first
            run.model(ids).sum().backward()
            run.optimizer.step()
            if run.step == first + 2:
                raise Crash
            run.optimizer.zero_grad()
    print([(float(getattr(model, key).sum()), getattr(model, key).is_set_to(one)) for key, one in parts.items()])


def test_read_only_layers_survive_exceptions_restarts_and_a_changed_file(team, tmp_path):
    def start(value):
        np.save(tmp_path / "base.npy", np.full(MIB + 20, value, np.float32))
        done = forks.run(__file__, team.endpoints[0], team.namespace, tmp_path / "base.npy", timeout=120)
        assert done.returncode == 0, done.stderr
        return done.stdout.strip()

    assert start(1) == start(1) == str([(10.0, True), (float(MIB), True), (10.0, True)])
    assert start(2) == str([(10.0, False), (float(MIB), False), (10.0, False)])


if __name__ == "__main__":
    main(*sys.argv[1:])
