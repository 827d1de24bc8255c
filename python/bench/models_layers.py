"""The dense layers of the models of `make bench-models`.

Each takes the rows of the model's lookups and the batch's target, and returns the loss. The argument `size` multiplies
the depth and the hidden widths, and is 1 for the real model.
"""

from __future__ import annotations

import torch
from torch import nn
from torch.nn import functional

#: The width of an attention head. Hidden widths are multiples of it.
HEAD = 64
VOCABULARY = 32_768


def width_of(full: int, size: float) -> int:
    return HEAD * max(round(full * size / HEAD), 1)


def depth_of(full: int, size: float) -> int:
    return max(round(full * size), 1)


class Attention(nn.Module):
    """Causal self-attention, without the output's projection."""

    def __init__(self, width: int) -> None:
        super().__init__()
        self.projection = nn.Linear(width, 3 * width, bias=False)

    def forward(self, sequences: torch.Tensor) -> torch.Tensor:
        parts = self.projection(sequences).view(*sequences.shape[:2], 3, -1, HEAD).permute(2, 0, 3, 1, 4)
        attended = functional.scaled_dot_product_attention(*parts.unbind(), is_causal=True)
        return attended.movedim(1, 2).reshape(sequences.shape)


class TransformerLayer(nn.Module):
    def __init__(self, width: int) -> None:
        super().__init__()
        self.mixing = nn.Sequential(nn.LayerNorm(width), Attention(width), nn.Linear(width, width))
        self.feed_forward = nn.Sequential(
            nn.LayerNorm(width), nn.Linear(width, 4 * width), nn.GELU(), nn.Linear(4 * width, width)
        )

    def forward(self, sequences: torch.Tensor) -> torch.Tensor:
        mixed = sequences + self.mixing(sequences)
        return mixed + self.feed_forward(mixed)


class GatedLayer(nn.Module):
    """As in HSTU, a gate replaces the feed-forward network. The attention is PyTorch's, so it has a softmax."""

    def __init__(self, width: int) -> None:
        super().__init__()
        self.norm = nn.LayerNorm(width)
        self.attention = nn.Sequential(Attention(width), nn.LayerNorm(width))
        self.gate = nn.Sequential(nn.Linear(width, width), nn.SiLU())
        self.output = nn.Linear(width, width)

    def forward(self, sequences: torch.Tensor) -> torch.Tensor:
        normed = self.norm(sequences)
        return sequences + self.output(self.gate(normed) * self.attention(normed))


class ClickLayers(nn.Module):
    """A low-rank cross network over all features, and an MLP that predicts the click."""

    def __init__(self, features: int, dim: int, size: float) -> None:
        super().__init__()
        joined = features * dim
        rank = width_of(512, size)
        hidden = width_of(1024, size)
        self.reductions = nn.ModuleList(nn.Linear(joined, rank, bias=False) for _ in range(depth_of(3, size)))
        self.expansions = nn.ModuleList(nn.Linear(rank, joined) for _ in self.reductions)
        self.mlp = nn.Sequential(
            nn.Linear(joined, hidden), nn.ReLU(), nn.Linear(hidden, hidden), nn.ReLU(), nn.Linear(hidden, 1)
        )

    def forward(self, rows: list[torch.Tensor], clicks: torch.Tensor) -> torch.Tensor:
        features = torch.cat(rows, dim=1)
        crossed = features
        for reduce, expand in zip(self.reductions, self.expansions):
            crossed = crossed + features * expand(reduce(crossed))
        return functional.binary_cross_entropy_with_logits(self.mlp(crossed).flatten(), clicks)


class NextItemLayers(nn.Module):
    """A transformer over each history. Its sampled softmax ranks the next item among negatives."""

    def __init__(self, dim: int, size: float) -> None:
        super().__init__()
        self.encoder = nn.Sequential(*(TransformerLayer(dim) for _ in range(depth_of(4, size))))

    def forward(self, rows: list[torch.Tensor], _target: torch.Tensor) -> torch.Tensor:
        histories, negatives = rows
        queries = self.encoder(histories[:, :-1]) * negatives.shape[1] ** -0.5
        right = torch.einsum("bld,bld->bl", queries, histories[:, 1:])
        wrong = functional.linear(queries, negatives).logsumexp(dim=2)
        return functional.softplus(wrong - right).mean()


class ActionLayers(nn.Module):
    """Gated layers over a sequence in which items and actions alternate, with a prediction at each item."""

    def __init__(self, dim: int, size: float) -> None:
        super().__init__()
        width = width_of(1024, size)
        self.encoder = nn.Sequential(nn.Linear(dim, width), *(GatedLayer(width) for _ in range(depth_of(8, size))))
        self.prediction = nn.Linear(width, 1)

    def forward(self, rows: list[torch.Tensor], clicks: torch.Tensor) -> torch.Tensor:
        users, events, dim = rows[0].shape
        encoded = self.encoder(torch.cat(rows, dim=2).view(users, 2 * events, dim))
        at_items = encoded.view(users, events, 2, -1)[:, :, 0]
        return functional.binary_cross_entropy_with_logits(self.prediction(at_items).view_as(clicks), clicks)


class LanguageLayers(nn.Module):
    """A GPT that adds the rows of each position's n-grams to its token's embedding, which is a dense parameter."""

    def __init__(self, hashes: int, dim: int, size: float) -> None:
        super().__init__()
        width = width_of(768, size)
        words = width_of(VOCABULARY, size)
        # `est.Run` would move an `nn.Embedding` to the servers.
        self.words = nn.Parameter(0.02 * torch.randn(words, width))
        self.grams = nn.Linear(hashes * dim, width)
        self.decoder = nn.Sequential(
            *(TransformerLayer(width) for _ in range(depth_of(12, size))),
            nn.LayerNorm(width),
            nn.Linear(width, words, bias=False),
        )

    def forward(self, rows: list[torch.Tensor], tokens: torch.Tensor) -> torch.Tensor:
        known = tokens % len(self.words)
        inputs = functional.embedding(known[:, :-1], self.words) + self.grams(rows[0].flatten(start_dim=2))
        return functional.cross_entropy(self.decoder(inputs).flatten(end_dim=1), known[:, 1:].flatten())
