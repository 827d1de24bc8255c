"""Local embeddings for any 64-bit id, which `materialize` makes of those without ``num_embeddings``.

TorchScript compiles these methods, and needs evaluated annotations.
"""

import sys
from typing import Optional

import numpy as np
import torch
from torch import nn
from torch.nn import functional

from evershard._torch.compat import private
from evershard._torch.tables import KeyedRows, keyed_rows


def _find(known: torch.Tensor, ids: torch.Tensor) -> torch.Tensor:
    """The position of each id among the ascending `known` ones, or their number if it is absent."""
    if not torch.jit.is_scripting():  # noqa: SIM102 - TorchScript skips only a branch with exactly this condition
        if "torch.onnx" in sys.modules and torch.onnx.is_in_onnx_export():
            return _find_by_halving(known, ids)
    first = torch.searchsorted(known, ids)
    return first.masked_fill(first == torch.searchsorted(known, ids, right=True), known.shape[0])


def _find_by_halving(known: torch.Tensor, ids: torch.Tensor) -> torch.Tensor:
    """As `_find`, for ONNX, which has no ``searchsorted``. The graph gets one lookup for each halving."""
    count = int(known.shape[0])
    if not count:
        return torch.zeros_like(ids)
    # If an id is known, its position is among the `span` that begin at `low`.
    low = torch.zeros_like(ids)
    span = count
    while span > 1:
        middle = low + span // 2
        low = torch.where(known[middle] <= ids, middle, low)
        span -= span // 2
    return low.masked_fill(known[low] != ids, count)


class Mapped(private.Resizable):
    """``rows[i]`` belongs to ``ids[i]``, and `ids` ascend as ``int64``.

    Two rows of zeros follow: one for all other ids, and one for `padding_idx`. There is no ``weight``, because code
    that indexed it by id would get the wrong rows.
    """

    ids: torch.Tensor
    rows: torch.Tensor
    padding_idx: Optional[int]
    max_norm: Optional[float]
    norm_type: float
    scale_grad_by_freq: bool
    sparse: bool

    def positions(self, ids: torch.Tensor) -> torch.Tensor:
        """The position in `rows` of each id."""
        if ids.is_floating_point():
            raise TypeError("ids must be integers")
        ids, count = ids.long().contiguous(), self.ids.shape[0]
        found = _find(self.ids, ids)
        padding = self.padding_idx
        if padding is not None:
            found = found.masked_fill(ids == padding, count + 1)
        return found

    def resize_for(self, state: dict[str, object], prefix: str) -> None:
        """Takes a state with any number of ids. The tensors stay the same objects, so tied modules stay tied."""
        found = keyed_rows.entries(state, prefix, self.rows.shape[1])
        if found is None and (prefix + "ids" in state or prefix + "rows" in state):
            raise RuntimeError(f"the state has only one of {prefix}ids and {prefix}rows: load both or neither")
        for own, given in zip((self.ids, self.rows), found or ()):
            if own.shape != given.shape:
                own.grad = None
                own.data = own.new_empty(given.shape)

    def extra_repr(self) -> str:
        return f"{len(self.ids)} ids, {self.embedding_dim}"


class MappedEmbedding(Mapped):
    """``nn.Embedding`` on the positions of the ids."""

    def forward(self, input: torch.Tensor) -> torch.Tensor:
        return functional.embedding(
            self.positions(input),
            self.rows,
            self.ids.shape[0] + 1,
            self.max_norm,
            self.norm_type,
            self.scale_grad_by_freq,
            self.sparse,
        )


class MappedEmbeddingBag(Mapped):
    """``nn.EmbeddingBag`` on the positions of the ids."""

    mode: str
    include_last_offset: bool

    def forward(
        self,
        input: torch.Tensor,
        offsets: Optional[torch.Tensor] = None,
        per_sample_weights: Optional[torch.Tensor] = None,
    ) -> torch.Tensor:
        return functional.embedding_bag(
            self.positions(input),
            self.rows,
            offsets,
            self.max_norm,
            self.norm_type,
            self.scale_grad_by_freq,
            self.mode,
            self.sparse,
            per_sample_weights,
            self.include_last_offset,
            self.ids.shape[0] + 1,
        )


#: By the class of the plain module.
KINDS: dict[type, type[Mapped]] = {nn.Embedding: MappedEmbedding, nn.EmbeddingBag: MappedEmbeddingBag}


def ordered(found: KeyedRows) -> tuple[torch.Tensor, torch.Tensor]:
    """The ids and rows of a table, as `Mapped` has them."""
    ids = np.asarray(found.ids).view(np.int64)
    order = np.argsort(ids)
    values = np.zeros((len(ids) + keyed_rows.EXTRA_ROWS, found.rows.shape[1]), np.float32)
    found.rows.take(order, 0, out=values[: len(ids)], mode="clip")
    return torch.from_numpy(ids[order]), torch.from_numpy(values)


def take_over(module: nn.Module, ids: torch.Tensor, rows: nn.Parameter) -> None:
    """Changes the class of a plain embedding, so its hooks, its options and every reference to it stay valid."""
    module.__class__ = next(KINDS[base] for base in KINDS if isinstance(module, base))
    del module.weight
    module.rows = rows
    module.register_buffer("ids", ids)
