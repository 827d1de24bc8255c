"""An object that passes for a loader in everything but iteration, so that frameworks treat it as that loader."""

from __future__ import annotations

import inspect
import warnings
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence, Sized
from typing import Any

import torch
from torch.utils.data import DataLoader

from evershard._torch.data.batches import log
from evershard._torch.ranks import world_size
from evershard.errors import PerformanceWarning

_DROPPED = (
    "accelerate drops the pipeline from a loader that it prepares: "
    "call est.pipeline(model, accelerator.prepare(loader))"
)


def stand_in(loader: Iterable[Any], wrap: Callable[[Any], Iterable[Any]]) -> Iterable[Any]:
    """Has the attributes and the length of `loader`, and iterates over ``wrap(loader)``.

    Lightning gives each rank its data by calling ``type(loader)(dataset, sampler=...)`` if the loader is a
    `DataLoader`. So `isinstance` sees the loader's class, and calling the type makes a stand-in for a new loader.
    """
    kind = type(loader)
    # Frameworks would take a container of batches apart.
    is_container = isinstance(loader, (Sequence, Mapping, torch.Tensor))
    is_custom = inspect.isfunction(getattr(kind, "__iter__", None)) and not is_container
    forwarded = ("__class__", "__dict__", "__init__") if is_custom else ()

    # Only the instance refers to the loader: a class is freed late, which would keep a generator open.
    def fill(pipeline: object, target: Any) -> None:
        object.__setattr__(pipeline, "loader", target)
        object.__setattr__(pipeline, "wrapped", wrap(target))

    class Pipeline:
        def __init__(self, *args: Any, **kwargs: Any):
            fill(self, kind(*args, **kwargs))

        def __getattribute__(self, name: str) -> Any:
            if name.startswith("__") and name.endswith("__") and name not in forwarded:
                return object.__getattribute__(self, name)
            target = _loader_of(self)
            # accelerate asks this before it builds a loader of its own from the dataset.
            if name == "_is_accelerate_prepared" and isinstance(target, DataLoader) and not hasattr(target, name):
                # With several ranks, that loader also divides the batches among them.
                if world_size() > 1:
                    warnings.warn(_DROPPED, PerformanceWarning, stacklevel=2)
                else:
                    log.info(_DROPPED)
            return getattr(target, name)

        def __setattr__(self, name: str, value: Any) -> None:
            setattr(_loader_of(self), name, value)

        def __delattr__(self, name: str) -> None:
            delattr(_loader_of(self), name)

        def __iter__(self) -> Iterator[Any]:
            return iter(object.__getattribute__(self, "wrapped"))

        def __reduce_ex__(self, protocol: Any) -> tuple:
            return stand_in, (_loader_of(self), wrap)

        if isinstance(loader, Sized):

            def __len__(self) -> int:
                return len(_loader_of(self))

    made = object.__new__(Pipeline)
    fill(made, loader)
    return made


def _loader_of(pipeline: object) -> Any:
    return object.__getattribute__(pipeline, "loader")
