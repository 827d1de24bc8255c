"""The private parts of PyTorch that only the saving and loading of a job's local state needs."""

from __future__ import annotations

import copy
from collections.abc import Sequence
from typing import Any, Protocol

import torch
from torch.amp import GradScaler
from torch.utils.data import DataLoader

#: The attribute of a ``state_dict()`` that has the modules' versions.
METADATA = "_metadata"


class Stateful(Protocol):
    def state_dict(self) -> dict[str, object]: ...


def sparse_parts(tensor: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
    """The indices and values, also of a tensor that is not coalesced."""
    return tensor._indices(), tensor._values()


def state_without_wait(one: Stateful) -> dict[str, object]:
    """Its ``state_dict()``. That of a ``GradScaler`` waits twice for the device, so it keeps two tensors instead."""
    scale = vars(one).get("_scale") if _is_scaler(one) else None
    if scale is None or scale.is_cpu or not vars(one)["_enabled"]:
        return one.state_dict()
    # Without its tensors, a scaler reports its initial numbers.
    unused = object.__new__(type(one))
    vars(unused).update(vars(one), _scale=None, _growth_tracker=None)
    return {**unused.state_dict(), "scale": scale, "_growth_tracker": vars(one)["_growth_tracker"]}


def with_numbers(one: object, state: dict[str, object]) -> dict[str, object]:
    """Turns the result of `state_without_wait` into what ``load_state_dict()`` takes."""
    if not _is_scaler(one):
        return state
    return {key: value.item() if isinstance(value, torch.Tensor) else value for key, value in state.items()}


def _is_scaler(one: object) -> bool:
    return getattr(type(one), "state_dict", None) is GradScaler.state_dict


def multiply_bytes(rows: torch.Tensor, columns: torch.Tensor) -> torch.Tensor:
    """The product of two int8 matrices, in int32."""
    return torch._int_mm(rows, columns)


def with_shard(dtensor: Any, shard: torch.Tensor) -> torch.Tensor:
    """A DTensor of the same layout around another shard, which may be on the host."""
    return type(dtensor)(shard, dtensor._spec, requires_grad=False)


def rebuild_buckets(ddp: Any) -> None:
    """Makes DDP lay out its buckets in the order of the parameters, and keep that layout."""
    ddp.reducer._push_all_rebuilt_params()
    ddp.reducer._rebuild_buckets()


def spare_generators(loader: Any, generators: Sequence[torch.Generator]) -> None:
    """Undoes the random draws with which a ``StatefulDataLoader`` rebuilds its loaded iterator.

    An undisturbed run made these draws when the epoch began, so the loaded generators already reflect them.
    """
    if not generators or not isinstance(loader, DataLoader) or getattr(loader, "next_iter_state", None) is None:
        return

    def rebuild() -> Any:
        del loader._get_iterator
        states = [one.get_state() for one in generators]
        iterator = loader._get_iterator()
        for one, state in zip(generators, states):
            one.set_state(state)
        return iterator

    loader._get_iterator = rebuild  # type: ignore[method-assign]


def has_prepared_pass(loader: Any) -> bool:
    """Whether the next pass of a ``StatefulDataLoader`` has begun, or continues from a loaded state."""
    return any(getattr(loader, name, None) for name in ("next_iter_state", "_initial_iter_for_state_dict"))


def without_pass(loader: DataLoader) -> DataLoader:
    """A shallow copy whose next pass is its first."""
    spare = copy.copy(loader)
    vars(spare).update(_iterator=None, next_iter_state=None, _initial_iter_for_state_dict=False)
    return spare


def uses_local_sgd(ddp: Any) -> bool:
    """Whether a communication hook lets the ranks' parameters differ on purpose."""
    return "localSGD" in ddp._get_ddp_logging_data().get("comm_hook", "")


def broadcast_buffers(ddp: Any) -> None:
    """Gives all ranks the first one's buffers, if DDP is set to do so."""
    ddp.require_forward_param_sync = True
    if ddp.will_sync_module_buffers():
        ddp._sync_buffers()
