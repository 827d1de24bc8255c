"""The state of a module as plain tensors, and its way back into the module.

A quantized parameter appears under its own key, or its inner tensors under keys such as ``weight.scale``. Its class and
settings are not stored: the script builds them again.
"""

from __future__ import annotations

import copy
from collections.abc import Iterable
from typing import Any

import torch
from torch import nn

from evershard._local_state.layout import TENSORS
from evershard._torch.compat import memory, quantized
from evershard._torch.grad import Remote

#: Values of these types need no closer look.
_USUAL = TENSORS | {type(None)}
_COMPARED_BYTES = 4 << 20


def state_of(module: nn.Module) -> Any:
    """Its tensors may be the module's own parameters."""
    return plain(_own_state(module))


def plain(state: Any) -> Any:
    """A module's ``state_dict()`` with the parts of each tensor of a subclass in its place."""
    if not isinstance(state, dict) or _USUAL.issuperset(map(type, state.values())):
        return state
    keys = [key for key, one in state.items() if type(key) is str and _is_subclassed(one)]
    # PyTorch can copy a lazy parameter, but not a lazy buffer.
    lazy = {key: nn.UninitializedParameter() for key, one in state.items() if nn.parameter.is_lazy(one)}
    changed = copy.copy(state) if keys or lazy else state
    changed.update(lazy)
    for key in keys:
        parts = quantized.parts_of(state[key])
        if "" not in parts:
            del changed[key]
        changed.update({key + suffix: part for suffix, part in parts.items()})
    return changed


def tensors_of(parameters: Iterable[torch.Tensor]) -> list[torch.Tensor]:
    """The tensors that stand for these parameters in a state."""
    return [part for one in parameters if not isinstance(one, Remote) for part in quantized.tensors_of(one)]


def load(module: nn.Module, state: Any) -> None:
    """Takes a ``state_dict()`` or the result of `plain`. It writes no frozen tensor that has its values already."""
    own = _own_state(module) if isinstance(state, dict) else None
    if isinstance(own, dict):
        state = copy.copy(state)
        with torch.no_grad():
            _Load(module, own, state).prepare()
    module.load_state_dict(state)


class _Load:
    """Edits the `given` state for the module's own method, which does not write a tensor that it gets as its value."""

    def __init__(self, module: nn.Module, own: dict[Any, Any], given: dict[Any, Any]):
        self._own = own
        self._given = given
        self._read_only = memory.ReadOnly()
        # A module that overrides ``state_dict()`` returns detached tensors.
        tensors = (one for one in (*module.parameters(), *module.buffers()) if not isinstance(one, Remote))
        self._originals = {_place_of(one): one for one in tensors if _bytes_at(one) is not None}

    def prepare(self) -> None:
        for key, entry in self._own.items():
            if quantized.is_wrapper(entry):
                self._load_parts(key, entry)
            elif (tensor := self._originals.get(_place_of(entry))) is not None and key in self._given:
                if quantized.is_subclassed(tensor):
                    quantized.load_scales(tensor, key, self._own, self._given, _is_same)
                is_frozen = isinstance(tensor, nn.Parameter) and not tensor.requires_grad
                if (is_frozen or self._is_read_only(tensor)) and self._has_values(tensor, self._given[key]):
                    self._given[key] = tensor

    def _load_parts(self, key: str, wrapper: torch.Tensor) -> None:
        """Entries that do not fit stay in the state, and the module's method names them."""
        parts = {key + suffix: part for suffix, part in quantized.parts_of(wrapper).items()}
        if all(_fits(part, self._given.get(name)) for name, part in parts.items()):
            for name, part in parts.items():
                if not self._has_values(part, values := self._given.pop(name)):
                    part.copy_(values)
            self._given[key] = wrapper

    def _has_values(self, tensor: torch.Tensor, values: object) -> bool:
        """Otherwise it gets other memory if its own is read-only, as that of a mapped file may be."""
        if _is_same(tensor, values):
            return True
        if self._is_read_only(tensor):
            tensor.data = tensor.data.clone()
        return False

    def _is_read_only(self, tensor: torch.Tensor) -> bool:
        return tensor.is_cpu and tensor.data_ptr() in self._read_only


def _own_state(module: nn.Module) -> Any:
    # Detaching the tables' handles would cost more than everything else in a commit but the copy.
    is_usual = type(module).state_dict is nn.Module.state_dict
    return module.state_dict(keep_vars=True) if is_usual else module.state_dict()


def _is_subclassed(value: object) -> bool:
    return quantized.is_subclassed(value) and not isinstance(value, Remote)


def _bytes_at(value: object) -> torch.Tensor | None:
    """It as a plain tensor, if its values are the bytes at its address."""
    if not isinstance(value, torch.Tensor) or isinstance(value, Remote):
        return None
    tensor = quantized.parts_of(value).get("")
    if tensor is None or type(tensor) not in TENSORS or tensor.layout != torch.strided:
        return None
    is_unusual = tensor.is_meta or tensor.is_quantized or tensor.is_nested or tensor.is_conj() or tensor.is_neg()
    return None if is_unusual or not tensor.numel() else tensor


def _place_of(value: object) -> tuple[object, ...] | None:
    """Two tensors for which this is equal have the same memory."""
    tensor = _bytes_at(value)
    return None if tensor is None else (tensor.data_ptr(), tensor.dtype, tensor.shape, tensor.stride(), tensor.device)


def _fits(tensor: torch.Tensor, values: object) -> bool:
    return isinstance(values, torch.Tensor) and (tensor.dtype, tensor.shape) == (values.dtype, values.shape)


def _is_same(tensor: torch.Tensor, values: object) -> bool:
    """Bit for bit. The values may be on the host, and go to the tensor's device in pieces."""
    own = _bytes_at(tensor)
    given = _bytes_at(values)
    if own is None or given is None or not _fits(own, given):
        return False
    if _place_of(own) == _place_of(given):
        return True
    pairs = zip(_flat(own).split(_COMPARED_BYTES), _flat(given).split(_COMPARED_BYTES))
    return all(torch.equal(piece, other.to(piece.device)) for piece, other in pairs)


def _flat(tensor: torch.Tensor) -> torch.Tensor:
    # A tensor of one element counts as contiguous with any stride.
    return tensor.detach().contiguous().as_strided([tensor.numel()], [1]).view(torch.uint8)
