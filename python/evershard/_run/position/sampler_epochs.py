"""Calls ``set_epoch`` of a loader, its sampler and its dataset, except where the script does that itself."""

from __future__ import annotations

import contextlib
import numbers
import operator
import weakref
from typing import Any

from evershard._torch.compat import libraries, patches

#: The ``DistributedSampler`` objects whose epoch was last set by a script.
_set_by_script: weakref.WeakValueDictionary[int, Any] = weakref.WeakValueDictionary()


def _record(original: Any, sampler: Any, *args: Any, **kwargs: Any) -> Any:
    _set_by_script[id(sampler)] = sampler
    return original(sampler, *args, **kwargs)


patches.wrap("set epoch", _record)


def parts_of(loader: Any) -> list[Any]:
    """The loader, its samplers and its dataset. Their order is a stored format."""
    batches = getattr(loader, "batch_sampler", None)
    parts = (loader, getattr(loader, "sampler", None), batches, getattr(batches, "sampler", None))
    return list({id(one): one for one in (*parts, getattr(loader, "dataset", None)) if one is not None}.values())


class SamplerEpochs:
    """Other classes than PyTorch's show the script's call only by an attribute ``epoch`` that has changed."""

    def __init__(self) -> None:
        #: By id: the parts whose epoch the run has set, and the value with which it has left each.
        self._ours: weakref.WeakValueDictionary[int, Any] = weakref.WeakValueDictionary()
        self._left: dict[int, int | None] = {}

    def begin(self, loader: Any, epoch: int | None) -> dict[int, int | None]:
        """Precedes a new loop. Returns the parts that keep another epoch than this one, by their position."""
        if libraries.is_prepared(loader):
            # It counts its own passes, and gives that number to its parts.
            own: dict[int, int | None] = {0: max(loader.iteration, epoch or 0)}
        else:
            parts = enumerate(parts_of(loader)) if epoch is not None else ()
            own = {at: _epoch_of(part) for at, part in parts if self._is_set_by_script(part)}
        own = {at: value for at, value in own.items() if value != epoch}
        self.set(loader, epoch, own)
        return own

    def set(self, loader: Any, epoch: int | None, own: dict[int, int | None]) -> None:
        """`own` is a result of `begin`. Inner parts come last, because an outer one may pass its epoch on."""
        parts = [loader] if libraries.is_prepared(loader) else parts_of(loader)
        for at, part in enumerate(parts):
            if hasattr(part, "set_epoch") and (value := own.get(at, epoch)) is not None:
                part.set_epoch(value)
                if at not in own:
                    # Some objects cannot be referred to weakly, and then always get the run's epoch.
                    with contextlib.suppress(TypeError):
                        self._ours[id(part)] = part
                    self._note(part)
        for part in (parts[at] for at in own if at < len(parts)):
            self._ours.pop(id(part), None)

    def end(self, loader: Any) -> None:
        """A sampler may advance its own epoch during a pass."""
        for part in parts_of(loader):
            if id(part) in self._ours and id(part) not in _set_by_script:
                self._note(part)

    def _note(self, part: Any) -> None:
        _set_by_script.pop(id(part), None)
        self._left = {key: value for key, value in self._left.items() if key in self._ours}
        self._left[id(part)] = _epoch_of(part)

    def _is_set_by_script(self, part: Any) -> bool:
        if not hasattr(part, "set_epoch") or _epoch_of(part) is None:
            return False
        left = self._left[id(part)] if id(part) in self._ours else 0
        return id(part) in _set_by_script or (_epoch_of(part) != left and hasattr(type(part), "__weakref__"))


def _epoch_of(part: Any) -> int | None:
    epoch = getattr(part, "epoch", None)
    return operator.index(epoch) if isinstance(epoch, numbers.Integral) else None
