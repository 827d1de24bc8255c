"""Calls ``set_epoch`` of a loader, its sampler and its dataset, except where the script does that itself."""

from __future__ import annotations

import dataclasses
import numbers
import operator
import weakref
from collections.abc import Callable
from typing import Any

from evershard._torch.compat import libraries, patches


@dataclasses.dataclass
class _Record:
    """What this process knows of one object's epoch. It outlives a run, because runs may share the object."""

    owner: weakref.ref[Any] | None
    #: The epoch with which a run has left it. None while the epoch is not a run's.
    left: int | None = None
    #: For a ``DistributedSampler``: whether the script has set the epoch, and whether a pass has used that.
    is_called: bool = False
    is_used: bool = False
    #: The value with which the current run has found it, and the run's epoch then. Empty once the value is explained.
    first: tuple[int, ...] | None = None

    def settle(self, part: Any) -> None:
        self.left, self.is_called = _epoch_of(part), False


#: By id, because a dataset may be unhashable.
_records: dict[int, _Record] = {}


def _record_of(part: Any) -> _Record:
    if (key := id(part)) not in _records:
        forget = _records.pop
        try:
            _records[key] = _Record(weakref.ref(part, lambda _: forget(key, None)))
        except TypeError:
            # An object without weak references always gets the run's epoch.
            return _Record(None, _epoch_of(part))
    return _records[key]


def _note_call(original: Any, sampler: Any, *args: Any, **kwargs: Any) -> Any:
    record = _record_of(sampler)
    record.is_called, record.is_used = True, False
    return original(sampler, *args, **kwargs)


def _note_pass(original: Any, sampler: Any) -> Any:
    _record_of(sampler).is_used = True
    return original(sampler)


def _watch_samplers() -> None:
    patches.wrap("set epoch", _note_call)
    patches.wrap("iterate sampler", _note_pass)


# Training before a run may use its sampler, and also needs an optimizer.
patches.first_optimizer.add(_watch_samplers)


def parts_of(loader: Any) -> list[Any]:
    """The loader, its samplers and its dataset. Their order is a stored format."""
    batches = getattr(loader, "batch_sampler", None)
    parts = (loader, getattr(loader, "sampler", None), batches, getattr(batches, "sampler", None))
    return list({id(one): one for one in (*parts, getattr(loader, "dataset", None)) if one is not None}.values())


class SamplerEpochs:
    """Other classes than PyTorch's show the script's call only by an attribute ``epoch`` that has changed."""

    def __init__(self, say: Callable[[str], None]):
        self._say = say
        for record in _records.copy().values():
            part, record.first = record.owner and record.owner(), None
            # Such a call was meant for earlier training, or for this run's first epoch, which a restart may skip.
            if record.is_called and (record.is_used or _epoch_of(part) == 0):
                record.settle(part)

    def begin(self, loader: Any, epoch: int | None) -> dict[int, int | None]:
        """Precedes a new loop. Returns the parts that keep another epoch than this one, by their position."""
        if libraries.is_prepared(loader):
            # It counts its own passes, and gives that number to its parts.
            own: dict[int, int | None] = {0: max(loader.iteration, epoch or 0)}
        else:
            parts = enumerate(parts_of(loader))
            own = {at: _epoch_of(one) for at, one in parts if epoch is not None and self._is_scripts(one, epoch)}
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
                    _record_of(part).settle(part)
        for part in (parts[at] for at in own if at < len(parts)):
            _record_of(part).left = None

    def end(self, loader: Any) -> None:
        """A sampler may advance its own epoch during a pass."""
        for part in parts_of(loader):
            if (record := _records.get(id(part))) is not None:
                record.is_used = True
                if record.left is not None and not record.is_called:
                    record.settle(part)

    def _is_scripts(self, part: Any, epoch: int) -> bool:
        """Whether the script has chosen the part's present epoch."""
        if not hasattr(part, "set_epoch") or (value := _epoch_of(part)) is None:
            return False
        record = _record_of(part)
        if record.first is None:
            is_explained = record.is_called or record.left is not None or value <= 0
            record.first = () if is_explained else (value, epoch)
        elif record.first and record.first != (value, epoch):
            is_stuck, record.first = record.first[0] == value, ()
            if is_stuck:
                # This is no warning, because the script may have set the same value again.
                self._say(
                    f"takes the epoch {value} of its {type(part).__name__} for the script's choice, so two epochs have "
                    "one order: if the script does not call set_epoch(), pass the loader to run.epochs(data=)"
                )
        return record.is_called or (value > 0 if record.left is None else value != record.left)


def _epoch_of(part: Any) -> int | None:
    epoch = getattr(part, "epoch", None)
    return operator.index(epoch) if isinstance(epoch, numbers.Integral) else None
