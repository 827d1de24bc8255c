"""The layers with which a script leaves its ``with`` block, if no commit has them.

A restart repeats the code since the last commit, so it needs the layers of that commit. Readers need the result of
that code, such as BatchNorm's new statistics. The journal keeps it for them.

A tensor that the script has since removed, reshaped or only cast to another type counts as the last loop has left it.
An ending with new NaNs or overflows is not stored, because it has the statistics of a batch that could not be trained.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import torch
from torch import nn

from evershard._run.stored import layers

#: By plain key. It leaves out sharded tensors, which only all ranks together could read.
Tensors = dict[str, torch.Tensor]


def tensors_of(model: nn.Module) -> Tensors:
    state = layers.state_of(model)
    keys = layers.shapes_of(state)
    return {
        layers.plain_key(key): one for key, one in state.items() if layers.plain_key(key) in keys and _is_dense(one)
    }


def copy_of(model: nn.Module) -> Tensors:
    return {key: one.to("cpu", copy=True) for key, one in tensors_of(model).items()}


def merged(
    committed: Mapping[str, Any], after_loop: Tensors, final: Tensors, say: Callable[[str], None]
) -> dict[str, Any] | None:
    """The layers for readers. None if they are spoilt."""
    old = {layers.plain_key(key): one for key, one in committed.items() if _is_dense(one)}
    changed = {key: one for key, one in _fitting(after_loop, old) if not _is_same(one, old[key])}
    late = []
    for key, one in _fitting(final, old):
        if not _is_same(changed.get(key, old[key]), one):
            changed.pop(key, None)
            if not _is_same(old[key], one):
                changed[key] = one.to("cpu", old[key].dtype, copy=True)
                late.append(key)
    if spoilt := [key for key, one in changed.items() if _has_overflowed(one, old[key].cpu())]:
        say(f"keeps the layers of its last commit for readers, because {spoilt[0]!r} is no longer finite")
        return None
    if late:
        say(f"stores the layers that the script has changed after its last loop, such as {late[0]!r}")
    return {key: changed.get(layers.plain_key(key), one) for key, one in committed.items()}


def differ(first: Mapping[str, Any], second: Mapping[str, Any]) -> bool:
    """Whether two states of one model differ in a tensor that an ending can have."""
    others = {layers.plain_key(key): one for key, one in second.items()}
    return any(_is_dense(one) and not _is_same(one, others.get(layers.plain_key(key))) for key, one in first.items())


def _fitting(tensors: Tensors, old: Tensors) -> list[tuple[str, torch.Tensor]]:
    return [(key, one) for key, one in tensors.items() if key in old and one.shape == old[key].shape]


def _is_dense(value: object) -> bool:
    if not isinstance(value, torch.Tensor) or type(value) is not torch.Tensor:
        return False
    return value.layout == torch.strided and not (value.is_meta or value.is_quantized)


def _is_same(value: torch.Tensor, other: torch.Tensor | None) -> bool:
    """In the type of `other`, so ``model.half()`` changes nothing. NaN equals itself."""
    if other is None or value.shape != other.shape:
        return False
    is_shared = (value.device, value.dtype) == (other.device, other.dtype) and value.is_set_to(other)
    return is_shared or torch.equal(_bytes(value.to(other.dtype)), _bytes(other))


def _bytes(tensor: torch.Tensor) -> torch.Tensor:
    values = tensor.detach().cpu().resolve_conj().resolve_neg().contiguous()
    # With at most one element, a contiguous tensor may have any stride.
    return values.as_strided([values.numel()], [1]).view(torch.uint8)


def _has_overflowed(new: torch.Tensor, old: torch.Tensor) -> bool:
    """A constant may be NaN on purpose, and a mask minus infinity."""
    if not new.is_floating_point():
        return False
    # Types of 8 bits lack these operators.
    new, old = (one.float() if one.element_size() == 1 else one for one in (new, old))
    return bool(((new.isnan() | new.isposinf()) & old.isfinite()).any())
