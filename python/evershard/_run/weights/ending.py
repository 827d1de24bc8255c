"""The layers with which a run's last loop has ended, if no commit has them.

A restart repeats the code since the last commit, so it needs the layers of that commit. Readers need the result of
that code, such as BatchNorm's new statistics. The journal keeps it for them.

The script may change a tensor again before it leaves its ``with`` block. Readers then get:

===========================================================================  ==============================
The script leaves with                                                       Readers get
===========================================================================  ==============================
The value of the last commit, or of the end of a loop since                  that value
Another value, after it has swapped layers in for the loop, and out again    the value of the last commit
Another value, as after pruning for an export                                the value of the loop's end
===========================================================================  ==============================

An ending with new NaNs or overflows is not stored, because it has the statistics of a batch that could not be trained.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable, Mapping
from typing import Any

import torch
from torch import nn

from evershard._run.stored import layers


class Ending:
    """A copy on the host. It leaves out sharded tensors, which only all ranks together could read.

    Args:
        earlier: the ending that this one replaces.
        follows_load: whether the script has loaded layers since the last commit.
    """

    def __init__(self, model: nn.Module, earlier: Ending | None, follows_load: bool):
        self._model = model
        state = layers.state_of(model)
        self._shapes = layers.shapes_of(state)
        self._tensors = {key: one.to("cpu", copy=True) for key, one in self._dense(state).items()}
        self._follows_load = follows_load
        self._precedes_load = False
        #: The keys and checksums of the other values with which loops have ended.
        self._earlier: set[tuple[str, int]] = set()
        if earlier is not None:
            replaced = [key for key, one in earlier._tensors.items() if not _is_same(one, self._tensors.get(key))]
            self._earlier = earlier._earlier | {(key, _checksum(earlier._tensors[key])) for key in replaced}

    def note_load(self) -> None:
        self._precedes_load = True

    def merged(self, committed: Mapping[str, Any], say: Callable[[str], None]) -> dict[str, Any] | None:
        """The layers for readers, when the script leaves its block. None if the ending does not fit or is spoilt."""
        if layers.shapes_of(committed) != self._shapes:
            return None
        old = {layers.plain_key(key): one for key, one in committed.items()}
        changed = {key: one for key, one in self._tensors.items() if not _is_same(one, old[key])}
        final = self._dense(layers.state_of(self._model))
        moved = [key for key, one in changed.items() if not _is_same(one, final.get(key))]
        put_back = [key for key in moved if key in final and self._was_earlier(key, final[key], old[key])]
        is_undone = bool(put_back) or (self._follows_load and self._precedes_load)
        for key in moved:
            if key in put_back and not _is_same(old[key], final[key]):
                changed[key] = final[key].to("cpu", copy=True)
            elif is_undone:
                del changed[key]
        if spoilt := [key for key, one in changed.items() if _has_overflowed(one, old[key].cpu())]:
            say(f"keeps the layers of its last commit for readers, because {spoilt[0]!r} is no longer finite")
            return None
        if others := [key for key in moved if key not in put_back]:
            source = "at its last commit" if is_undone else "at the end of its last loop"
            say(
                f"gives readers {others[0]!r} as it was {source}, although the script has changed it since: to store "
                "such a change, make it before the last loop ends"
            )
        return {key: changed.get(layers.plain_key(key), one) for key, one in committed.items()}

    def _was_earlier(self, key: str, value: torch.Tensor, committed: torch.Tensor) -> bool:
        return _is_same(committed, value) or (key, _checksum(value)) in self._earlier

    def _dense(self, state: Mapping[str, Any]) -> dict[str, torch.Tensor]:
        return {
            layers.plain_key(key): one
            for key, one in state.items()
            if layers.plain_key(key) in self._shapes and type(one) is torch.Tensor and _is_dense(one)
        }


def differ(first: Mapping[str, Any], second: Mapping[str, Any]) -> bool:
    """Whether two states of one model differ in a tensor that an ending can have."""
    others = {layers.plain_key(key): one for key, one in second.items()}
    return any(
        type(one) is torch.Tensor and _is_dense(one) and not _is_same(one, others.get(layers.plain_key(key)))
        for key, one in first.items()
    )


def _is_dense(tensor: torch.Tensor) -> bool:
    return tensor.layout == torch.strided and not (tensor.is_meta or tensor.is_quantized)


def _is_same(value: torch.Tensor, other: torch.Tensor | None) -> bool:
    """In the type of `other`, so ``model.half()`` changes nothing. NaN equals itself."""
    if other is None or value.shape != other.shape:
        return False
    return value is other or torch.equal(_bytes(value.to(other.dtype)), _bytes(other))


def _bytes(tensor: torch.Tensor) -> torch.Tensor:
    values = tensor.detach().cpu().resolve_conj().resolve_neg().contiguous()
    # With at most one element, a contiguous tensor may have any stride.
    return values.as_strided([values.numel()], [1]).view(torch.uint8)


def _checksum(tensor: torch.Tensor) -> int:
    return zlib.crc32(_bytes(tensor).numpy().data)


def _has_overflowed(new: torch.Tensor, old: torch.Tensor) -> bool:
    """A constant may be NaN on purpose, and a mask minus infinity."""
    if not new.is_floating_point():
        return False
    # Types of 8 bits lack these operators.
    new, old = (one.float() if one.element_size() == 1 else one for one in (new, old))
    return bool(((new.isnan() | new.isposinf()) & old.isfinite()).any())
