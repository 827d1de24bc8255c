"""Keeps a state on the host until its object loads it, so that a restart needs no more device memory than training."""

from __future__ import annotations

import collections
import copy
import itertools
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from evershard._local_state import devices, module_states
from evershard._local_state.layout import TENSORS
from evershard._torch.compat import local_state
from evershard._torch.compat.private import COMPILED, children_of, is_dtensor
from evershard._torch.optim import Optimizer, own_state, state_types


class Placement:
    """Knows the device of each host tensor in some states. `home` is that of the model."""

    def __init__(self, home: torch.device | None = None):
        self._home = home
        #: By id. The tensors are listed so that their ids stay valid.
        self._devices: dict[int, tuple[torch.Tensor, torch.device]] = {}

    def place(self, tensor: torch.Tensor, device_type: str, may_wait: bool) -> torch.Tensor:
        """For `decode`."""
        device = devices.device_of(device_type, self._home)
        if device is not None and may_wait:
            self._devices[id(tensor)] = (tensor, device)
        return tensor if device is None or may_wait else tensor.to(device)

    def copy_to_host(self, state: Any) -> Any:
        """A deep copy."""
        made: dict[int, Any] = {}

        def to_host(tensor: torch.Tensor) -> torch.Tensor:
            if tensor.is_cpu or tensor.is_meta or not (type(tensor) in TENSORS or is_dtensor(tensor)):
                return tensor
            copied = tensor.detach().to("cpu", copy=True)
            made[id(copied)], self._devices[id(copied)] = copied, (copied, tensor.device)
            return copied

        return copy.deepcopy(_mapped(state, to_host), made)

    def for_loading(self, one: Any, state: Any) -> Any:
        """The state with its tensors on their devices, except those that this object's load copies there."""
        stay = {id(tensor) for tensor in _copied_by(one, state)} if self._devices else set()

        def to_device(tensor: torch.Tensor) -> torch.Tensor:
            is_moved = id(tensor) in self._devices and id(tensor) not in stay
            return tensor.to(self._devices[id(tensor)][1]) if is_moved else tensor

        return _mapped(state, to_device) if self._devices else state


def unwrapped(one: Any) -> Any:
    """Wrappers change the keys of a state, and may differ between runs."""
    if isinstance(one, DistributedDataParallel):
        return unwrapped(one.module)
    if isinstance(one, nn.Module) and COMPILED in children_of(one):
        return unwrapped(getattr(one, COMPILED))
    return one


def load(one: Any, state: Any) -> None:
    with state_types.keeping():
        if isinstance(one, torch.optim.Optimizer):
            own_state.load(one, state)
        elif isinstance(one, nn.Module):
            module_states.load(one, state)
        else:
            one.load_state_dict(local_state.with_numbers(one, state))


def free_slots(one: Any) -> None:
    """Precedes a second load of an optimizer, which would otherwise have both states at once."""
    if (inner := _moving_optimizer(one)) is not None:
        own_state.clear(inner)


def _moving_optimizer(one: Any) -> Any:
    inner = one.local_optimizer if isinstance(one, Optimizer) else one
    return inner if isinstance(inner, torch.optim.Optimizer) and own_state.moves_its_state(inner) else None


def _copied_by(one: Any, state: Any) -> list[Any]:
    if not isinstance(state, dict):
        return []
    if isinstance(one, nn.Module):
        names = {name for name, _ in (*one.named_parameters(), *one.named_buffers())}
        return [value for key, value in state.items() if not names.isdisjoint(_prefixes_of(key))]
    entries = state.get("state", {}).values() if _moving_optimizer(one) is not None else ()
    # Older versions of PyTorch leave a step count where it is.
    return [slot for entry in entries if isinstance(entry, dict) for name, slot in entry.items() if name != "step"]


def _prefixes_of(key: object) -> Iterator[str]:
    """The parts of a quantized parameter have keys that begin with its own."""
    return itertools.accumulate(str(key).split("."), "{}.{}".format)


def _mapped(value: Any, function: Callable[[torch.Tensor], torch.Tensor]) -> Any:
    """Copies the containers that a state can have."""
    if isinstance(value, torch.Tensor):
        return function(value)
    if isinstance(value, dict):
        copied = copy.copy(value)
        for key, one in value.items():
            copied[key] = _mapped(one, function)
        return copied
    if type(value) in (list, tuple):
        return type(value)(_mapped(one, function) for one in value)
    if type(value) is collections.deque:
        return collections.deque((_mapped(one, function) for one in value), value.maxlen)
    return value
