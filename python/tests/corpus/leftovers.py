"""Scripts whose variables hold something that must not be touched. A run looks at them for values that it lacks."""

import collections
import mmap
import os
import random
import warnings
import weakref
from multiprocessing import shared_memory

import numpy as np
import torch
from torch import nn

from corpus import program
from corpus.parts import BATCHES, loss_of, new_model, open_run, step

SIZE = 1 << 26


def array_of_closed_shared_memory(script):
    memory = shared_memory.SharedMemory(create=True, size=SIZE)
    array = np.ndarray(SIZE, np.uint8, memory.buf)
    memory.close()
    memory.unlink()
    return array


def tensor_of_a_closed_mapping(script):
    with mmap.mmap(-1, SIZE) as memory:
        return torch.frombuffer(memory, dtype=torch.uint8)


def checkpoint_whose_file_is_replaced(script):
    path = script.scratch / "last.pt"
    torch.save({"weights": torch.ones(1 << 18)}, path)
    loaded = torch.load(path, mmap=True)
    torch.save({}, path)
    return loaded


def tensor_without_its_storage(script):
    tensor = torch.ones(1 << 18)
    tensor.untyped_storage().resize_(0)
    return tensor


def broadcast_arrays(script):
    return np.broadcast_arrays(np.arange(3)[:, None], np.arange(4))


def unusual_tensors(script):
    with torch.inference_mode():
        inferred = torch.ones(3)
    plain = torch.ones(2, 3)
    others = [plain.to_sparse(), plain.to("meta"), plain.cfloat().conj(), plain[:0], plain[:1, 0], inferred]
    return dict(enumerate([*others, nn.LazyLinear(2), np.array([None]), np.array("text"), np.ma.masked_all(2)]))


def objects_that_notice(script):
    def fail(*_):
        os._exit(3)

    class Lazy:
        __getattr__ = __eq__ = __len__ = __iter__ = __repr__ = __bool__ = fail
        value = property(fail)

    class Table(dict):
        __getitem__ = __iter__ = __len__ = items = keys = values = fail

    cycle = [collections.defaultdict(fail)]
    cycle.append(cycle)
    return [Lazy(), Table(a=1), cycle, weakref.proxy(Lazy()), random.SystemRandom(), (fail() for _ in "ab")]


MAKERS = (
    array_of_closed_shared_memory,
    tensor_of_a_closed_mapping,
    checkpoint_whose_file_is_replaced,
    tensor_without_its_storage,
    broadcast_arrays,
    unusual_tensors,
    objects_that_notice,
)


@program(each={one.__name__: {"make": one} for one in MAKERS})
def trains_beside(script, make):
    leftover = make(script)
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        with open_run(script) as run:
            for _ in run.epochs(2):
                for ids in run.batches(BATCHES):
                    step(run, loss_of(run.model, ids))
    del leftover
    script.note("draws", [torch.rand(1).item()])
    script.expect_stored(new_model(), like=run.materialize())


@program()
def looks_up_ids_of_any_shape(script):
    """A run notes the ids of each lookup, to compare them after a restart."""
    shapes = [torch.tensor(3), torch.arange(0), torch.arange(24).view(2, 3, 4).mT, torch.ones(999).int()]
    for stops in (True, False):
        try:
            with open_run(script) as run:
                for ids in run.batches(BATCHES):
                    loss = sum(run.model(one).sum() for one in [*shapes, *ids.split(1)] * 4)
                    if stops and run.step == 2:
                        raise KeyboardInterrupt
                    step(run, loss / 4000)
        except KeyboardInterrupt:
            pass
    script.expect_stored(new_model(), like=run.materialize())
