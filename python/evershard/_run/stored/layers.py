"""The local layers of a model as a plain state, whose keys and tensors do not depend on wrappers or sharding."""

from __future__ import annotations

import copy
from collections.abc import Mapping
from typing import Any

import torch
from torch import nn

from evershard._local_state import module_states
from evershard._torch.compat import private, quantized
from evershard._torch.layers import DenseParameters, find_members, only_local


def plain_key(key: str) -> str:
    return ".".join(part for part in key.split(".") if part not in private.WRAPPED)


def key_of(path: str, name: str) -> str:
    return plain_key(f"{path}.{name}" if path else name)


def is_sharded(model: nn.Module) -> bool:
    return any(map(private.is_dtensor, model.parameters()))


def state_of(model: nn.Module) -> dict[str, Any]:
    with only_local():
        return module_states.plain(model.state_dict())


def copy_of(model: nn.Module) -> dict[str, Any]:
    """Takes no memory on a device."""
    return {
        key: one.to("cpu", copy=True) if type(one) is torch.Tensor or private.is_dtensor(one) else copy.deepcopy(one)
        for key, one in state_of(model).items()
    }


def gather(model: nn.Module) -> dict[str, Any]:
    """If the model is sharded, all ranks must call this."""
    return {key: one.full_tensor().cpu() if private.is_dtensor(one) else one for key, one in state_of(model).items()}


def put(model: nn.Module, layers: Mapping[str, Any]) -> None:
    """Loads the model's entries of `layers`, and changes nothing on the cluster. It uses no collective."""
    state, given = state_of(model), {plain_key(key): one for key, one in layers.items()}
    for key, current in state.items():
        value = given.get(plain_key(key), current)
        if private.is_dtensor(current) and not private.is_dtensor(value):
            from torch.distributed.tensor import distribute_tensor

            value = distribute_tensor(value, current.device_mesh, current.placements, src_data_rank=None)
        state[key] = value
    # These buffers are pulled from the cluster, and a change to them would be pushed.
    dense = [one for one in find_members(model) if isinstance(one, DenseParameters)]
    pulled = [one.module.get_buffer(name) for one in dense for name in one.shared_buffers.tensors]
    before = [buffer.clone() for buffer in pulled]
    with only_local():
        module_states.load(model, state)
    for buffer, values in zip(pulled, before):
        buffer.copy_(values)


def shapes_of(state: Mapping[str, Any]) -> dict[str, Any]:
    """Of its tensors. That of a lazy one is None."""
    return {
        plain_key(key): None if nn.parameter.is_lazy(one) else list(one.shape)
        for key, one in state.items()
        if isinstance(one, torch.Tensor) and not key.endswith("_extra_state") and quantized.SETTINGS not in key
    }


def require_fit(own: Mapping[str, Any], given: Mapping[str, Any], source: str) -> None:
    """Compares two results of `shapes_of`."""
    for key in sorted({*own, *given}):
        ours, theirs = own.get(key, "absent"), given.get(key, "absent")
        if ours != theirs and ("absent" in (ours, theirs) or None not in (ours, theirs)):
            raise ValueError(f"{key!r} is {theirs} in {source}, but {ours} in the model: build the same model")
