"""Makes ``copy.deepcopy()``, ``torch.save()`` and ``state_dict()`` give PyTorch's result for an embedding module.

A copy or pickle is a plain PyTorch module with the current rows. Only a model that is sent to a spawned process keeps
its tables, because PyTorch shares the weights there too.
"""

from __future__ import annotations

import copyreg
import threading
from typing import Any, NoReturn

from torch import nn

from evershard._torch.grad import NO_CONTEXT, Source, View, find
from evershard.errors import TooLarge

_CLUSTER_ATTRIBUTES = (
    "table lr consistency max_staleness_ms weight_handle table_checkpoints saves_rows dynamic_rows is_from_pytorch "
    "lists_handles is_table_reader rows_begin_with may_resume_rows _settings _excluded is_read_only "
    "was_in_memory _initializer has_other_rows matches_loaded_rows"
)
_WITHOUT_VALUES = ("shape", "size", "dim", "ndim", "numel", "element_size", "is_floating_point")
#: The only one that PyTorch's safe loader reads. ``copy`` asks for another one, and does not check the class.
_SAFE_PROTOCOL = 2
#: By the id of the module that this thread is about to pickle: the class of its copy.
_pickled = threading.local()


class PickledClass:
    """The ``__class__`` of a module whose pickle has another class. It is the true one, except for one read by pickle.

    PyTorch's safe loader calls only the classes that the script has named. Pickle's only way to create an object of
    such a class without its constructor first checks that the original has that class.
    """

    def __get__(self, module: object, owner: type) -> type:
        kind: type = vars(_pickled).pop(str(id(module)), owner)
        return kind

    def __set__(self, module: object, kind: type) -> None:
        vars(object)["__class__"].__set__(module, kind)


def reduce_to(module: nn.Module, kind: type, state: dict[str, Any], protocol: int) -> tuple:
    """The result of ``__reduce_ex__`` for a module whose copy has another class. Most need a `PickledClass`."""
    if kind in (nn.Embedding, nn.EmbeddingBag):
        return kind, (0, 0), state
    if protocol != _SAFE_PROTOCOL:
        return object.__new__, (kind,), state
    vars(_pickled)[str(id(module))] = kind
    return vars(copyreg)["__newobj__"], (kind,), state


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
