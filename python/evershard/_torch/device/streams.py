"""Orders the reads of a script's state with the work on the script's own streams. Nothing here makes the host wait.

A script may compute on side streams, and join them only after its loop. A tick reads the layers on the loop's stream.
So that stream must first wait for the others, and they must wait for the tick before they write again.
"""

from __future__ import annotations

import contextlib
import os
import threading
from collections.abc import Iterator

import torch

from evershard._torch.compat import stream_choices
from evershard._torch.device import bus

#: A stream counts for this many ticks after its last use, because a process may have several runs.
_TICKS = 16


class _Thread(threading.local):
    is_apart = False


_thread = _Thread()
#: For each watched device: the script's streams, and the ticks for which each still counts.
_used: dict[torch.device, dict[torch.Stream, int]] = {}
#: By device and stream: the end of its last work for `precede_others`, and the streams that wait for that.
_late: dict[tuple[torch.device, torch.Stream], tuple[bus.Event, set[torch.Stream]]] = {}
# A forked process cannot use its parent's devices.
os.register_at_fork(after_in_child=_used.clear)
os.register_at_fork(after_in_child=_late.clear)


def watch(device: torch.device) -> None:
    """From now on, notes each stream that the script selects."""
    if device not in _used and bus.has_streams(device):
        _used[device] = {}
        stream_choices.report(bus.module_of(device), note)


def note() -> None:
    """The script uses the current stream of this thread."""
    if _thread.is_apart:
        return
    for device, streams in tuple(_used.items()):
        streams[bus.current_stream(device)] = _TICKS
    for (device, _), (end, waiting) in tuple(_late.items()):
        # A CUDA graph cannot wait for other work.
        if (stream := bus.current_stream(device)) not in waiting and not bus.is_capturing(device):
            waiting.add(stream)
            end.share([])


def precede_others(device: torch.device) -> None:
    """For work that was queued later than the script expects. Each stream that it selects from now on waits for it."""
    if bus.has_streams(device):
        watch(device)
        _late[device, bus.current_stream(device)] = (bus.Event(device), set())


def join() -> None:
    """The current stream waits for what the script has queued on its others."""
    for current, other in _pairs():
        current.wait_stream(other)


def release() -> None:
    """Ends a tick: the script's other streams wait for what the current one has queued."""
    for current, other in _pairs():
        other.wait_stream(current)
    for streams in tuple(_used.values()):
        for stream, ticks in streams.copy().items():
            if ticks > 1:
                streams[stream] = ticks - 1
            else:
                streams.pop(stream, None)


@contextlib.contextmanager
def apart(device: torch.device, stream: torch.Stream) -> Iterator[None]:
    """Selects a stream of the package's own, for which no tick waits."""
    before = _thread.is_apart
    _thread.is_apart = True
    try:
        with bus.module_of(device).stream(stream):
            yield
    finally:
        _thread.is_apart = before


def _pairs() -> Iterator[tuple[torch.Stream, torch.Stream]]:
    for device, streams in tuple(_used.items()):
        if streams:
            current = bus.current_stream(device)
            yield from ((current, other) for other in streams.copy() if other != current)
