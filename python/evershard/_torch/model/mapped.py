"""Local embeddings for any 64-bit id, which `materialize` makes of those without ``num_embeddings``.

TorchScript compiles these methods, and needs evaluated annotations.
"""

from typing import Optional

import torch
from torch import nn
from torch.nn import functional


class Mapped(nn.Module):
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
        first = torch.searchsorted(self.ids, ids)
        found = first.masked_fill(first == torch.searchsorted(self.ids, ids, right=True), count)
        padding = self.padding_idx
        if padding is not None:
            found = found.masked_fill(ids == padding, count + 1)
        return found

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
