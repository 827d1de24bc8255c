"""Lets consecutive lookups of ids on a device share one wait.

The host must see a lookup's ids, and only a wait shows them: any kernel may have written to them since the last one.
So a lookup copies its arguments on the device, and returns a `Promise`. The last lookup of the series reads all
those ids at once, and the promises turn into plain tensors. Any earlier use of a promise does the same.

A model's first call defers nothing, and watches the code between its lookups. A lookup is deferred only if another has
followed it there, with nothing in between that needs a tensor's memory (gaps.py).
"""

from __future__ import annotations

import collections
import contextlib
import threading
from collections.abc import Callable, Collection, Sequence
from types import CodeType
from typing import NamedTuple, Protocol

import torch

from evershard._torch.compat import private
from evershard._torch.compat.gaps import Gap
from evershard._torch.device import Event, Promise, bus, download, streams
from evershard._torch.grad import Handle
from evershard.table import Table

#: The ids come first, and further ones may be None.
Arguments = tuple[torch.Tensor, ...]


class Deferrable(Protocol):
    """What this module needs of an embedding module."""

    table: Table
    weight_handle: Handle
    padding_idx: int | None
    training: bool

    def _request_terms(self) -> tuple[object, ...]: ...
    def _output_shape(self, *arguments: object) -> tuple[int, ...] | None: ...


#: Makes the outputs of lookups whose ids are on the host. The flag says whether the call should predict them.
LookUp = Callable[[Sequence[tuple[Deferrable, Arguments]], bool], list[torch.Tensor]]


class _Place(NamedTuple):
    """Identifies a lookup in each call of a model."""

    module: Deferrable
    #: The module's earlier lookups in the call.
    number: int
    is_training: bool
    has_gradients: bool


class Habits:
    """What the earlier calls of a model have shown."""

    def __init__(self) -> None:
        #: For each lookup that was watched, whether another follows before its output is used.
        self.is_followed: dict[_Place, bool] = {}
        #: With one series, a prediction would only add its own wait. Several share a round trip through it.
        self.has_several_series = True


class _Mode(NamedTuple):
    device: torch.device
    stream: torch.Stream | None
    has_gradients: bool
    is_inference: bool

    @classmethod
    def current(cls, device: torch.device) -> _Mode:
        stream = bus.current_stream(device) if bus.has_streams(device) else None
        return cls(device, stream, torch.is_grad_enabled(), torch.is_inference_mode_enabled())


class _Waiting(NamedTuple):
    place: _Place
    arguments: Arguments
    terms: tuple[object, ...]
    promise: Promise


class _Series:
    """Any thread may settle it."""

    def __init__(self, mode: _Mode, habits: Habits, look_up: LookUp):
        self.mode = mode
        self.waiting: list[_Waiting] = []
        self._habits = habits
        self._look_up = look_up
        self._lock = threading.RLock()
        self._has_failed = False

    def settle(self) -> None:
        """For a use that comes before the next lookup, as it probably will in later calls."""
        with self._lock:
            if self._has_failed:
                raise RuntimeError("this tensor has no values, because its lookup or one next to it has failed")
            if self.waiting:
                self._habits.is_followed[self.waiting[-1].place] = False
                self._habits.has_several_series = True
                self.end([])

    def end(self, last: list[tuple[Deferrable, Arguments]]) -> list[torch.Tensor]:
        """Keeps the promises, and returns the outputs of further lookups."""
        with self._lock:
            waiting, self.waiting = self.waiting, []
            self._has_failed = True
            for place, _, terms, _ in waiting:
                if terms != _terms_of(place.module):
                    self._habits.is_followed.update({one.place: False for one in waiting})
                    raise RuntimeError(
                        f"table {place.module.table.name!r} or its module has changed before the output of a lookup "
                        "was used, unlike in the model's first call: pass that lookup its ids on the CPU"
                    )
            late = [(one.place.module, one.arguments) for one in waiting]
            outputs = self._outputs([*late, *last], are_late=bool(late))
            for one, output in zip(waiting, outputs):
                one.promise.keep(output)
            self._has_failed = False
            return outputs[len(waiting) :]

    def _outputs(self, lookups: list[tuple[Deferrable, Arguments]], are_late: bool) -> list[torch.Tensor]:
        device, stream, has_gradients, is_inference = self.mode
        is_elsewhere = stream != _Mode.current(device).stream
        with (
            bus.module_of(device).stream(stream) if is_elsewhere else contextlib.nullcontext(),
            torch.inference_mode(is_inference),
            torch.set_grad_enabled(has_gradients),
        ):
            read = download([arguments[0] for _, arguments in lookups])
            on_host = [(module, (ids, *arguments[1:])) for (module, arguments), ids in zip(lookups, read)]
            outputs = self._look_up(on_host, self._habits.has_several_series)
            if are_late:
                streams.precede_others(device)
            made = Event(device) if is_elsewhere else None
        if made is not None:
            made.share(outputs)
        return outputs


def _can_defer(ids: torch.Tensor) -> bool:
    if type(ids) is not torch.Tensor or ids.is_cpu:
        return False
    # Checkpointing pairs the saved tensors of two passes by their order.
    return not (private.has_saved_tensor_hooks() or private.is_transforming() or private.is_tracing())


def _terms_of(module: Deferrable) -> tuple[object, ...]:
    writes = module.table.cluster._catalog.changes[module.table.name]
    return module._request_terms(), module.padding_idx, module.training, module.weight_handle.is_trained, writes


class Call:
    """The lookups of one call of a model."""

    def __init__(self, habits: Habits):
        self._habits = habits
        self._counts: collections.Counter[Deferrable] = collections.Counter()
        self._places: list[_Place] = []
        self._series: _Series | None = None
        self._gap: tuple[_Place, Gap] | None = None

    def look_up(
        self, module: Deferrable, arguments: Arguments, look_up: LookUp, ends: Collection[CodeType]
    ) -> torch.Tensor | None:
        """The output or a promise of it. None if the caller must look it up. `ends` are the modules' ``forward``."""
        shape = module._output_shape(*arguments) if _can_defer(arguments[0]) else None
        if shape is None:
            self.interrupt()
            return None
        self._end_gap(is_followed=True)
        like = module.weight_handle.like
        mode = _Mode.current(like.device)
        place = _Place(module, self._counts[module], module.training, mode.has_gradients)
        self._counts[module] += 1
        self._places.append(place)
        if self._series is not None and (self._series.mode != mode or not self._series.waiting):
            self.interrupt()
        series = self._series = self._series or _Series(mode, self._habits, look_up)
        if (is_followed := self._habits.is_followed.get(place)) is True:
            promise = Promise.of(shape, like, module.weight_handle, series.settle)
            copies = tuple(None if one is None else one.clone() for one in arguments)
            series.waiting.append(_Waiting(place, copies, _terms_of(module), promise))
            return promise
        self._series = None
        (output,) = series.end([(module, arguments)])
        if is_followed is None:
            self._gap = (place, Gap(ends))
        return output

    def interrupt(self) -> None:
        """Precedes any other lookup, and a write to rows."""
        self._end_gap(is_followed=False)
        series, self._series = self._series, None
        if series is not None and series.waiting:
            series.settle()

    def end(self) -> None:
        self.interrupt()
        if self._places:
            is_followed = self._habits.is_followed
            self._habits.has_several_series = [bool(is_followed.get(one)) for one in self._places].count(False) > 1

    def _end_gap(self, is_followed: bool) -> None:
        if self._gap is not None:
            (place, gap), self._gap = self._gap, None
            gap.close()
            self._habits.is_followed[place] = is_followed and gap.is_transparent
