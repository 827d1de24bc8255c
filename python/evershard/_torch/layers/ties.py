"""Explains why an embedding whose weight another layer uses stays local."""

from __future__ import annotations

from torch import nn

_EMBEDDINGS = (nn.Embedding, nn.EmbeddingBag)


def tied_to(model: nn.Module, weight: object) -> list[str]:
    """The names under which layers that are not embeddings have this weight."""
    layers = ((path, module) for path, module in model.named_modules() if not isinstance(module, _EMBEDDINGS))
    return [name for path, module in layers for name, one in module.named_parameters(path, False) if one is weight]


def how_to_untie(model: nn.Module, name: str) -> str:
    """`name` is a result of `tied_to`."""
    has_option = getattr(getattr(model, "config", None), "tie_word_embeddings", False)
    option = ", and set model.config.tie_word_embeddings = False" if has_option else ""
    return f"give {name!r} a copy, nn.Parameter(weight.detach().clone()){option}. The two then train separately"
