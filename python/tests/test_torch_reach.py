"""Lookups share a read of ids on a device only if the call cannot write to them without PyTorch's record."""

import collections
import ctypes
import dataclasses
import functools
import math

import numpy as np
import pytest
import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import nn

from evershard._torch.reach import tensors_of

Pair = collections.namedtuple("Pair", "users items")
#: A native function that PyTorch does not know.
KERNEL = ctypes.memset


@dataclasses.dataclass
class Batch:
    pair: Pair
    extra: dict
    unused: object = KERNEL


class Base(nn.Module):
    def forward(self, rows):
        return F.relu(rows) / math.sqrt(rows.shape[-1])


class Ranker(Base):
    def __init__(self):
        super().__init__()
        self.tables = nn.ModuleDict({"user": nn.Embedding(4, 2), "item": nn.EmbeddingBag(4, 2)})
        self.top = nn.Sequential(nn.TransformerEncoderLayer(4, 1, 4), nn.LayerNorm(4), nn.ReLU(inplace=True))
        self.scale, self.unused = nn.Parameter(torch.ones(1)), np.ones(1)
        self.register_buffer("shift", torch.ones(1))

    @property
    def width(self):
        return len(self.tables)

    def _rows(self, batch):
        return [table(ids) for table, ids in zip(self.tables.values(), batch.pair)]

    def forward(self, batch):
        if not isinstance(batch.extra["dense"], torch.Tensor):
            raise TypeError(f"expected a tensor for {batch.pair.users}")
        with torch.no_grad():
            dense = batch.extra["dense"].to(self.scale.device, torch.float32).norm()
        return super().forward(self.top(torch.cat(self._rows(batch), 1))) * self.scale + dense / self.width


def arguments():
    return (Batch(Pair(torch.tensor([1]), torch.tensor([[2]])), {"dense": torch.ones(1)}),)


def test_a_model_of_pytorchs_operations_is_accepted_with_all_its_tensors():
    model, (batch,) = Ranker(), arguments()
    model(batch)
    model.top.register_forward_hook(lambda module, inputs, output: output.detach())
    with torch.device("cpu"):
        found = tensors_of(model, (batch,))
    assert set(map(id, found)) == set(map(id, [*batch.pair, batch.extra["dense"], model.shift]))


def test_torchrecs_collections_are_accepted():
    torchrec = pytest.importorskip("torchrec")
    model = torchrec.EmbeddingBagCollection([torchrec.EmbeddingBagConfig(4, 2, name="item", feature_names=["seen"])])
    features = torchrec.KeyedJaggedTensor(["seen"], torch.tensor([1]), lengths=torch.tensor([1]))
    assert tensors_of(model, (features,)) is not None


def test_the_search_runs_none_of_the_programs_code():
    class Counting(list):
        def __iter__(self):
            calls.append(1)
            return iter(())

    calls, ids = [], torch.ones(1)
    assert tensors_of(nn.Identity(), (Counting([ids]),))[0] is ids
    assert not calls


def launch(*_):
    KERNEL(0, 0, 0)


def importing(ids):
    import ctypes

    ctypes.memset(0, 0, 0)


class Launching:
    __getitem__ = launch


class Lazy:
    value = property(launch)


class Custom(torch.autograd.Function):
    forward = staticmethod(launch)


class Subclass(torch.Tensor):
    pass


def closed_over(value):
    return lambda ids: value[0]


WRITES = {
    "collective": lambda ids: dist.broadcast(ids, 0),
    "operator": lambda ids: torch.ops.aten.relu(ids),
    "stream": lambda ids: torch.cuda.synchronize(),
    "graph": closed_over(torch.futures.Future()),
    "data": lambda ids: ids.data.add_(1),
    "storage": lambda ids: ids.untyped_storage().fill_(0),
    "unversioned view": lambda ids: torch.unsafe_split(ids, 1)[0].add_(1),
    "export": lambda ids: torch.from_dlpack(ids).add_(1),
    "computed name": lambda ids: getattr(ids, "DATA".lower()),
    "helper": lambda ids: [launch(one) for one in ids],
    "default": lambda ids, kernel=KERNEL: kernel(),
    "import": importing,
    "partial": functools.partial(launch),
    "bound method": torch.ones(1).data.add_,
    "operator of an object": closed_over(Launching()),
    "property": lambda ids, lazy=Lazy(): lazy.value,  # noqa: B008
    "generator": closed_over(launch() for _ in "a"),
    "array": closed_over(np.ones(1)),
    "module as a value": closed_over(dist),
    "autograd function": lambda ids: Custom.apply(ids),
    "tensor subclass": closed_over(torch.ones(1).as_subclass(Subclass)),
    "too many values": closed_over([[0] * 3000, [1] * 3000]),
}


@pytest.mark.parametrize("write", WRITES)
def test_a_call_that_may_write_in_another_way_is_refused(write):
    assert tensors_of(Ranker(), (*arguments(), WRITES[write])) is None


@pytest.mark.parametrize(
    "change",
    [
        lambda model, patch: model.tables["item"].register_forward_pre_hook(launch),
        lambda model, patch: model.tables["item"].register_forward_hook(launch),
        lambda model, patch: patch.setitem(nn.modules.module._global_forward_hooks, -1, launch),
        lambda model, patch: patch.setattr(model.top[0], "activation", launch),
        lambda model, patch: patch.setattr(model.top[1], "forward", launch),
        lambda model, patch: patch.setattr(model, "_rows", launch),
        lambda model, patch: patch.setattr(model.top[0], "_ff_block", launch, raising=False),
        lambda model, patch: patch.setattr(Base, "forward", launch),
        lambda model, patch: patch.setattr(nn.LayerNorm, "forward", launch),
        lambda model, patch: patch.setattr(torch.Tensor, "norm", launch),
        lambda model, patch: patch.setattr(F, "relu", launch),
    ],
)
def test_code_that_is_added_between_two_calls_counts(monkeypatch, change):
    model = Ranker()
    assert tensors_of(model, arguments()) is not None
    change(model, monkeypatch)
    assert tensors_of(model, arguments()) is None


def test_a_mode_that_sees_each_operation_is_refused():
    class Mode(torch.overrides.TorchFunctionMode):
        def __torch_function__(self, func, types, args=(), kwargs=None):
            return func(*args, **kwargs or {})

    model, given = Ranker(), arguments()
    with Mode():
        assert tensors_of(model, given) is None
