"""The resident rows in an accelerator's memory. The native directory decides which rows that has, and where.

A *pool* is the buffer for the rows of one width, with their optimizer state. Each use of the pools waits for the one
before, on whatever stream that was.

Other threads do most of the directory's work: they locate a coming batch, and plan the updates of a step. They make no
call to the device. The next use of the pools first carries out their results, so it sees every step.
"""

from __future__ import annotations

import collections
import contextlib
import functools
import math
import threading
from collections.abc import Iterator, Sequence
from time import monotonic
from typing import TYPE_CHECKING, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray

from evershard._evershard import DeviceDirectory, ResidentRows, Snapshot, Span, TableHandle
from evershard._torch.compat.pinning import host_bytes
from evershard._torch.device import arithmetic, bus, streams
from evershard._torch.device.blocks import Call, Ids, Placed, earliest, together
from evershard.errors import DeadlineExceeded, EvershardError

if TYPE_CHECKING:
    from evershard._evershard import _Arrivals, _Columns, _Gather, _Kernel, _Width

Floats = NDArray[np.float32]
#: A table, its distinct ids, and the position among them of each wanted row. Without those, each id is wanted once.
Lookup = tuple[TableHandle, Ids, NDArray[np.int64] | None]
Gradient = tuple[TableHandle, Ids, Floats | Placed]
#: A matrix for each width, and each table with its ids and their first row in it.
_Checked = tuple[dict[int, torch.Tensor], list[tuple[TableHandle, Ids, int]]]

#: The pools take up to this share of the memory that they and the script leave free, and so may a snapshot.
FREE_SHARE = 0.25
#: A snapshot that does not fit leaves in pieces of this size.
PIECE_BYTES = 16 << 20
_RESIZE_SECONDS = 0.25


def can_hold_rows(device: torch.device) -> bool:
    """MPS shares the host's memory, and has no float64."""
    return device.type != "mps" and bus.has_streams(device) and hasattr(bus.module_of(device), "mem_get_info")


class Located(NamedTuple):
    """The places of some lookups' rows."""

    call: Call
    gathers: list[_Gather]
    #: Takes the places to the device, in the same copy as the last step's updates. Others may add to it.
    shipment: bus.Shipment
    places: slice


class Gathered(NamedTuple):
    #: Of each lookup.
    weights: list[torch.Tensor]
    #: The end of the work that makes them.
    made: bus.Event
    call: Call


def _places_of(gathers: list[_Gather]) -> list[np.ndarray]:
    return [places for _, places, _, _ in gathers]


class _Return:
    """A snapshot on its way to the host. Any thread may call `finish`."""

    def __init__(self, snapshot: Snapshot, rows: list[torch.Tensor], arrival: bus.Event):
        self._pending: tuple[Snapshot, list[torch.Tensor], bus.Event] | None = (snapshot, rows, arrival)
        self._lock = threading.Lock()

    def finish(self) -> None:
        with self._lock:
            if self._pending is not None:
                snapshot, rows, arrival = self._pending
                arrival.wait()
                snapshot.store([one.numpy().reshape(-1) for one in rows])
                self._pending = None


class Pools:
    """Those of one `ResidentRows`. `timeout` bounds the wait for another thread's call, in seconds."""

    def __init__(self, rows: ResidentRows, device: torch.device, timeout: float):
        self.device = device
        self._rows = rows
        self._directory = DeviceDirectory(rows)
        self._timeout = timeout
        self._pools: dict[_Width, torch.Tensor] = {}
        self._nothing = torch.empty(0, dtype=torch.int64, device=device)
        self._lock = threading.Lock()
        self._up = bus.module_of(device).Stream(device)
        self._down = bus.module_of(device).Stream(device)
        #: The end of the last use of the pools.
        self._used: bus.Event | None = None
        self._return: _Return | None = None
        #: By width, the gradients of a step whose updates the directory is planning.
        self._gradients: dict[int, torch.Tensor] = {}
        #: As of the last `_catch_up`.
        self._valid_calls = range(0)
        self._changed_bytes = 0
        #: Whether a lookup has failed between the directory and the pools, and whether an update or a snapshot has.
        self._lacks_rows = False
        self._lacks_updates = False
        self._capacity = 0
        self._resized_at = -_RESIZE_SECONDS

    def locate_ahead(self, lookups: Sequence[Lookup]) -> Located | None:
        """For the lookups of a coming batch. Any thread may call this, and waits for the rows that are not resident."""
        if (located := self._directory.locate_ahead(lookups)) is None:
            return None
        number, gathers = located
        shipment = bus.Shipment(self.device)
        return Located(Call(self._directory, number), gathers, shipment, shipment.add(*_places_of(gathers)))

    def gather(self, lookups: Sequence[Lookup], dtype: torch.dtype, ahead: Located | None = None) -> Gathered | None:
        """The weights of each lookup's ``ids[inverse]``. None if the servers must answer.

        Args:
            ahead: the result of `locate_ahead` for the same lookups.
        """
        with self._working(None if ahead is None else ahead.shipment):
            self._make_room()
            self._lacks_rows = True
            if ahead is not None and self._is_valid(ahead.call):
                call, gathers, shipment, places = ahead
                self._follow_last_use()
                indices = shipment.take(places)
            elif (located := self._directory.locate(lookups)) is not None:
                call = Call(self._directory, self._valid_calls.stop)
                arrivals, gathers = located
                indices = self._receive(arrivals, _places_of(gathers))
            else:
                self._lacks_rows = False
                return None
            self._lacks_rows = False
            outputs: dict[int | None, torch.Tensor] = {}
            for (width, _, sizes, owners), own in zip(gathers, indices):
                weights = self._pools[width][:, : width[0]].index_select(0, own).to(dtype)
                # These are no views, so that the script may change them.
                outputs.update(zip(owners, weights.unsafe_split_with_sizes(sizes)))
            self._used = bus.Event(self.device)
            return Gathered([outputs[at] for at in range(len(lookups))], self._used, call)

    def train(self, gradients: Sequence[Gradient], written: Sequence[tuple[TableHandle, Ids, Floats]] = ()) -> None:
        """As that of the rows. It waits for the device once, to check that the gradients are finite."""
        # The next batch's rows then travel during that wait.
        with self._working():
            self._make_room()
        matrices, items = self._checked(gradients)
        for table, ids, weights in written:
            with self.on_host():
                self._rows.assign(table, ids, weights)
        located = earliest(rows.block.located if isinstance(rows, Placed) else None for _, _, rows in gradients)
        with self._working():
            self._make_room()
            self._follow_last_use()
            number = located.number if located is not None and self._is_valid(located) else None
            # The script may change its gradients before the next use of the pools.
            copies = {} if number is None else {dim: matrix.clone() for dim, matrix in matrices.items()}
            self._lacks_updates = True
            try:
                has_begun = number is not None and self._directory.begin_updates(items, number)
                planned = None if has_begun else self._directory.plan_updates(items)
            except EvershardError:
                self._lacks_updates = False
                raise
            if planned is None:
                self._gradients = copies
                self._used = bus.Event(self.device)
            else:
                self._update(*planned, matrices)
            self._lacks_updates = False

    @contextlib.contextmanager
    def on_host(self) -> Iterator[None]:
        """In this block, the host's rows have every update."""
        with self._working():
            self._flush()
            yield

    def cut(self) -> Span | None:
        """As that of the rows. `settle` must precede the span's commit."""
        with self._working():
            self.settle()
            self._lacks_updates = True
            try:
                span = self._rows.cut()
            except EvershardError:
                self._lacks_updates = False
                raise
            self._start_return(None if span is None else span.snapshot)
            self._lacks_updates = False
            return span

    def settle(self) -> None:
        """Waits until the host has the last snapshot. Training continues meanwhile."""
        if (pending := self._return) is not None:
            pending.finish()

    def close(self) -> None:
        self._pools = {}
        self._gradients = {}

    @contextlib.contextmanager
    def _working(self, shipment: bus.Shipment | None = None) -> Iterator[None]:
        if not self._lock.acquire(timeout=self._timeout):
            raise DeadlineExceeded(f"another thread has used the rows on {self.device} for {self._timeout:g} s")
        try:
            if self._lacks_updates:
                raise RuntimeError(
                    f"an update of the rows on {self.device} has failed or was interrupted: start the run again, which "
                    "continues from its last commit"
                )
            self._catch_up(shipment)
            yield
        finally:
            self._lock.release()

    def _catch_up(self, shipment: bus.Shipment | None = None) -> None:
        lacked_rows = self._lacks_rows
        self._lacks_rows = True
        self._lacks_updates = bool(self._gradients)
        arrivals, updates, calls, self._changed_bytes = self._directory.catch_up()
        self._valid_calls = range(*calls)
        if arrivals or updates:
            with bus.selected(self.device):
                self._update(arrivals, updates, self._gradients, shipment)
        self._gradients = {}
        self._lacks_updates = False
        self._lacks_rows = lacked_rows

    def _is_valid(self, call: Call) -> bool:
        return call.directory is self._directory and call.number in self._valid_calls

    def _update(
        self,
        arrivals: list[_Arrivals],
        updates: list[tuple[_Kernel, _Columns]],
        matrices: dict[int, torch.Tensor],
        shipment: bus.Shipment | None = None,
    ) -> None:
        arrays = [column for _, own in updates for column in own if len(column)]
        if shipment is None or not arrays:
            columns = iter(self._receive(arrivals, arrays))
        else:
            self._receive(arrivals, [])
            columns = iter(shipment.take(shipment.add(*arrays)))
        for given, own in updates:
            kernel = arithmetic.Kernel(*given)
            sent = arithmetic.Columns(*[next(columns) if len(column) else self._nothing for column in own])
            arithmetic.update(self._pools[kernel.width], matrices[kernel.width[0]], kernel, sent)
        self._used = bus.Event(self.device)

    def _checked(self, gradients: Sequence[Gradient]) -> _Checked:
        placed = [rows for _, _, rows in gradients if isinstance(rows, Placed)]
        if len(placed) == len(gradients) and self._directory.takes_as_they_are([table for table, _, _ in gradients]):
            joined = together(placed)
            sums = [matrix.sum() for matrix, _ in joined.values()]
            # A sum that overflows only takes the other way.
            if not sums or math.isfinite(functools.reduce(torch.add, sums).cpu()):
                firsts = [one.start - joined[one.block.dim][1] for one in placed]
                items = [(table, ids, first) for (table, ids, _), first in zip(gradients, firsts)]
                return {dim: matrix for dim, (matrix, _) in joined.items()}, items
        return self._cleaned(gradients)

    def _cleaned(self, gradients: Sequence[Gradient]) -> _Checked:
        """The host refuses, repairs and rounds gradients as the servers do."""
        tables = {table.number: table for table, _, _ in gradients}
        flat = [(own, ids, one.on_host().ravel() if isinstance(one, Placed) else one) for own, ids, one in gradients]
        parts: dict[int, list[Floats]] = collections.defaultdict(list)
        counts: collections.Counter[int] = collections.Counter()
        items = []
        for number, ids, times, values in self._directory.clean(flat):
            dim = tables[number].dim
            items.append((tables[number].with_counts(times), ids, counts[dim]))
            parts[dim].append(values.reshape(-1, dim))
            counts[dim] += len(ids)
        return dict(zip(parts, bus.upload([*map(np.concatenate, parts.values())], self.device))), items

    def _receive(self, arrivals: list[_Arrivals], others: list[np.ndarray]) -> list[torch.Tensor]:
        """Writes the new rows to their pools. The `others` go to the device in the same copy."""
        self._follow_last_use()
        for width, rows, _, _ in arrivals:
            self._grow(width, rows)
        new = [(width, places, floats.reshape(-1, width[1])) for width, _, places, floats in arrivals if len(places)]
        if not new:
            return bus.upload(others, self.device) if others else []
        # The copy need not wait for the work that is queued.
        with streams.apart(self.device, self._up):
            sent = bus.upload([*others, *(array for one in new for array in one[1:])], self.device)
            arrival = bus.Event(self.device)
        arrival.share(sent[:1])
        for (width, _, _), places, floats in zip(new, sent[len(others) :: 2], sent[len(others) + 1 :: 2]):
            self._pools[width].index_copy_(0, places, floats)
        return sent[: len(others)]

    def _follow_last_use(self) -> None:
        if self._used is not None:
            self._used.share([*self._pools.values(), *self._gradients.values()])

    def _grow(self, width: _Width, rows: int) -> None:
        old = self._pools.get(width)
        if old is not None and len(old) >= rows:
            return
        room = (self._capacity - self._bytes() + (0 if old is None else old.nbytes)) // (4 * width[1])
        size = min(2 * rows, room) if rows <= room else rows + rows // 8
        with torch.inference_mode(False):
            new = torch.empty((size, width[1]), dtype=torch.float32, device=self.device)
        if old is None:
            new[0].zero_()
        else:
            new[: len(old)].copy_(old)
        self._pools[width] = new
        self._used = bus.Event(self.device)

    def _bytes(self) -> int:
        return sum(pool.nbytes for pool in self._pools.values())

    def _free_bytes(self) -> int:
        return int(bus.module_of(self.device).mem_get_info(self.device)[0])

    def _make_room(self) -> None:
        """Follows the device's free memory, and keeps updated rows from filling the pools."""
        is_too_large = False
        if monotonic() > self._resized_at + _RESIZE_SECONDS:
            self._resized_at = monotonic()
            before = self._capacity
            self._capacity = int(FREE_SHARE * (self._free_bytes() + self._bytes()))
            self._directory.set_capacity(self._capacity)
            is_too_large = self._capacity < before and self._bytes() > 2 * self._capacity
        if is_too_large or self._lacks_rows:
            self._flush()
            self._directory.clear()
            self._pools = {}
            self._lacks_rows = False
            self._catch_up()
        elif 2 * self._changed_bytes > self._capacity:
            self._flush()

    def _flush(self) -> None:
        self.settle()
        self._lacks_updates = True
        self._start_return(self._directory.snapshot())
        self._lacks_updates = False
        self.settle()

    def _start_return(self, snapshot: Snapshot | None) -> None:
        """The next use of the pools waits only until the device has copied the rows, if it has room for that."""
        if snapshot is None:
            return
        wanted = snapshot.places()
        with bus.selected(self.device), torch.inference_mode(False), streams.apart(self.device, self._down):
            sizes = [4 * width[1] * len(places) for width, places in wanted]
            fits = sum(sizes) <= FREE_SHARE * self._free_bytes()
            rows = [
                host_bytes(size, is_pinned=True).view(torch.float32).view(len(places), width[1])
                for size, (width, places) in zip(sizes, wanted)
            ]
            self._follow_last_use()
            copies = []
            for (width, _), places, target in zip(wanted, bus.upload([one for _, one in wanted], self.device), rows):
                pool = self._pools[width]
                if fits:
                    copies.append((target, pool.index_select(0, places)))
                    continue
                count = max(PIECE_BYTES // (4 * width[1]), 1)
                for piece, own in zip(target.split(count), places.split(count)):
                    piece.copy_(pool.index_select(0, own), non_blocking=True)
            self._used = bus.Event(self.device)
            for target, copy in copies:
                target.copy_(copy, non_blocking=True)
            self._return = _Return(snapshot, rows, bus.Event(self.device))
