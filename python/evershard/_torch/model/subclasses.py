"""Moves a subclass of PyTorch's embeddings, by putting the converted class between it and its base::

    before   Scaled -> nn.Embedding
    after    Scaled -> ConvertedEmbedding -> nn.Embedding

So its own methods run, and ``super().forward()`` looks the ids up in the table.
"""

from __future__ import annotations

from typing import Any

from torch import nn

from evershard._torch.compat import private
from evershard._torch.grad import is_spawning
from evershard._torch.layers import copies

#: The attributes that a converted module gets besides those of its class, and PyTorch's methods that it needs.
_TAKEN = {"table", "lr", "weight_handle", "get_extra_state", "set_extra_state"}
_combined: dict[tuple[type, type], type[nn.Module]] = {}


def is_plain(module: nn.Module) -> bool:
    """Whether it is an embedding that differs from PyTorch's only in how it is initialized."""
    if list(private.parameters_of(module)) != ["weight"] or "forward" in vars(module):
        return False
    for kind in type(module).__mro__:
        if kind in (nn.Embedding, nn.EmbeddingBag):
            return True
        if any(key == "__call__" or not key.startswith(("__", "reset_parameters")) for key in vars(kind)):
            break
    return False


def is_subclass(module: nn.Module) -> bool:
    """Whether it is an embedding with a weight of its own, which adds methods or parameters through its class."""
    bases = (nn.Embedding, nn.EmbeddingBag)
    is_derived = isinstance(module, bases) and type(module) not in bases
    has_weight = private.parameters_of(module).get("weight") is not None
    return is_derived and has_weight and "forward" not in vars(module) and not is_plain(module)


def clashes(module: nn.Module, converted: type[nn.Module]) -> list[str]:
    """The names that both the subclass and the converted class use."""
    base = nn.Embedding if isinstance(module, nn.Embedding) else nn.EmbeddingBag
    taken = _TAKEN | {name for name in dir(converted) if not name.startswith("__") and not hasattr(base, name)}
    own = {name for kind in type(module).__mro__ if kind not in base.__mro__ for name in vars(kind)}
    return sorted(taken & (own | (set(dir(module)) - set(dir(type(module))))))


def combined(own: type[nn.Module], converted: Any) -> type[nn.Module]:
    """The class of a moved module. It keeps its name, by which libraries select modules."""

    def reduce(module: Any, protocol: int) -> Any:
        if not is_spawning():
            return converted.__reduce_ex__(module, protocol)
        return _new, (own, converted), module.__getstate__()

    if (own, converted) not in _combined:
        members = {"__module__": __name__, "__reduce_ex__": reduce, "plain_class": own}
        members["__class__"] = copies.PickledClass()
        metaclass: Any = type(own)
        _combined[own, converted] = metaclass(own.__name__, (own, converted), members)
    return _combined[own, converted]


def _new(own: type[nn.Module], converted: type[nn.Module]) -> nn.Module:
    """Pickles name this function."""
    return object.__new__(combined(own, converted))
