"""An empty batch keeps the structure, types and trailing dimensions of the others."""

import dataclasses
from collections import namedtuple

import numpy as np
import pytest
import torch
from torch.nn.utils.rnn import pad_sequence
from torch.utils.data import default_collate

from evershard._data.empty_batch import empty_batch

Pair = namedtuple("Pair", "ids text")


@dataclasses.dataclass(frozen=True)
class Jagged:
    values: torch.Tensor
    offsets: torch.Tensor
    size: int
    keys: list


def empty(collate, sample):
    return empty_batch(lambda copies: collate([sample] * copies))


def test_default_collation():
    batch = empty(default_collate, {"pair": Pair(np.ones((2, 3), np.int32), "a"), "both": [1, 2.0]})
    assert (batch["pair"].ids.shape, batch["pair"].ids.dtype, len(batch["pair"].text)) == ((0, 2, 3), torch.int32, 0)
    assert [(one.shape, one.dtype) for one in batch["both"]] == [((0,), torch.int64), ((0,), torch.float64)]
    assert empty(list, (1, 2)) == [] and empty(np.array, 7).dtype == np.int64


def test_only_what_depends_on_the_samples_shrinks():
    def collate(rows):
        offsets = torch.tensor([0, *map(len, rows)]).cumsum(0)
        return Jagged(torch.cat(rows), offsets, len(rows), ["a", "b"]), pad_sequence(rows), torch.tensor([np.nan, 1])

    jagged, time_major, constant = empty(collate, torch.tensor([4, 5, 6]))
    assert (jagged.values.tolist(), jagged.offsets.tolist(), jagged.size, jagged.keys) == ([], [0], 0, ["a", "b"])
    assert time_major.shape == (3, 0) and constant[1] == 1


def test_a_sample_never_stays_in_a_batch_of_fixed_size():
    assert empty(lambda ids: np.array(ids + [-1] * (4 - len(ids))), 7).tolist() == [-1] * 4
    for collate in (lambda ids: np.array(ids + ids[:1] * 4)[[0, 1, 2, 3]], max):
        with pytest.raises(TypeError, match="empty list"):
            empty(collate, 7)
