"""The layers with which a script leaves its ``with`` block, if no commit has them.

A restart repeats the code since the last commit, so it needs the layers of that commit. Readers need the result of
that code, such as BatchNorm's new statistics. The journal keeps it for them.

A tensor that the script has since removed, reshaped or only cast to another type counts as the last loop has left it.
An ending with new NaNs or overflows is not stored, because it has the statistics of a batch that could not be trained.
"""

from __future__ import annotations

import hashlib
import operator
from collections.abc import Callable, Mapping
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

from evershard._run.ranks.agreement import Agreement
from evershard._run.stored import layers
from evershard._torch.compat import private

#: By plain key. Only `joined` includes sharded tensors, which all ranks must read together.
Tensors = dict[str, torch.Tensor]
State = Mapping[str, Any]


def tensors_of(model: nn.Module) -> Tensors:
    return _dense_of(layers.state_of(model))


def copy_of(model: nn.Module) -> Tensors:
    return {key: one.to("cpu", copy=True) for key, one in tensors_of(model).items()}


def joined(model: nn.Module, committed: Callable[[int], State | None], agreement: Agreement | None) -> Tensors:
    """As `tensors_of`, for all ranks of a sharded model. Only the first rank gets any, and only if one has changed.

    On the first rank, `committed` returns the state of any rank as readers get it now, or None if that is unknown.
    """
    state = layers.state_of(model)
    if not dist.is_initialized():
        if (old := committed(0)) is not None and _digest(_shards_of(old)) != _digest(_shards_of(state)):
            raise RuntimeError(
                "the script has changed sharded layers since the run's last commit, and storing them needs the process "
                "group: call destroy_process_group() after the run's with block"
            )
        return tensors_of(model)
    own = _digest_on(dist.get_rank(), state)
    digests = [own] if agreement is None else agreement.gather_at_end(own)
    olds = (_digest_on(rank, committed(rank)) for rank in range(len(digests)))
    has_changed = not dist.get_rank() and any(map(operator.ne, olds, digests))
    if not (has_changed if agreement is None else agreement.on_any_rank(has_changed)):
        return {}
    found = tensors_of(model)
    for key, one in state.items():
        if private.is_dtensor(one):
            whole = one.full_tensor()
            if not dist.get_rank():
                found[layers.plain_key(key)] = whole.cpu()
    return {} if dist.get_rank() else found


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


def _shards_of(state: State) -> Tensors:
    return {layers.plain_key(key): one.to_local() for key, one in state.items() if private.is_dtensor(one)}


def _digest_on(rank: int, state: State | None) -> bytes:
    """Of a rank's shards. Readers get the other tensors from the first rank."""
    if state is None:
        return b""
    return _digest({**_shards_of(state), **({} if rank else _dense_of(state))})


def _digest(tensors: Tensors) -> bytes:
    digest = hashlib.blake2b(digest_size=16)
    for key in sorted(tensors):
        digest.update(_bytes(tensors[key]).numpy().data)
    return digest.digest()


def _dense_of(state: State) -> Tensors:
    keys = layers.shapes_of(state)
    return {
        layers.plain_key(key): one for key, one in state.items() if layers.plain_key(key) in keys and _is_dense(one)
    }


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
