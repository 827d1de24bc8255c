"""Makes ``copy.deepcopy()``, ``torch.save()`` and ``state_dict()`` give PyTorch's result for an embedding module.

A copy or pickle is a plain PyTorch module with the current rows. Only a model that is sent to a spawned process keeps
its tables, because PyTorch shares the weights there too.
"""

from __future__ import annotations

from typing import Any, NoReturn

from torch import nn

from evershard._torch.grad import NO_CONTEXT, Source, View, find
from evershard.errors import TooLarge

_CLUSTER_ATTRIBUTES = (
    "table lr consistency max_staleness_ms weight_handle table_checkpoints saves_rows dynamic_rows is_from_pytorch "
    "lists_handles is_table_reader rows_begin_with may_resume_rows _settings _excluded _reset is_read_only "
    "was_in_memory _initializer has_other_rows matches_loaded_rows"
)
_WITHOUT_VALUES = ("shape", "size", "dim", "ndim", "numel", "element_size", "is_floating_point")


def reduce_to(kind: type, state: dict[str, Any]) -> tuple:
    """The result of ``__reduce_ex__`` for an object whose copy has another class."""
    # PyTorch's safe loader calls only the classes that the script has named.
    if kind in (nn.Embedding, nn.EmbeddingBag):
        return kind, (0, 0), state
    return object.__new__, (kind,), state


def without_cluster(state: dict[str, Any]) -> dict[str, Any]:
    """The attributes of a module on the cluster that its plain copy has."""
    dropped = {*NO_CONTEXT, *_CLUSTER_ATTRIBUTES.split()}
    return {name: value for name, value in state.items() if name not in dropped}


class Unsaved(View):
    """The ``weight`` in a state that cannot hold the rows. A script may drop it, and any use of its values raises."""

    remedy: str

    @classmethod
    def of(cls, source: Source, remedy: str) -> Unsaved:
        weight = cls(source)
        weight.remedy = remedy
        return weight

    @classmethod
    def operate(cls, func: Any, name: str, args: tuple, kwargs: dict) -> Any:
        if name in _WITHOUT_VALUES:
            return super().operate(func, name, args, kwargs)
        if name in ("data", "detach"):
            return args[0]
        return find((args, kwargs), Unsaved)[0].refuse()

    def refuse(self) -> NoReturn:
        raise TooLarge(
            f"a state_dict() cannot hold {self.source.name}, because its rows come and go, or exceed max_pull_bytes "
            f"and were never in this process: {self.remedy}. To save only the layers, delete this entry from the state"
        )
