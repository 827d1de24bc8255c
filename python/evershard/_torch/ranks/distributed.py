"""Averages the gradients of tables over a ``torch.distributed`` process group, as DDP does for local weights.

Every rank ends up with the same gradient, so clipping and overflow checks agree across ranks. Each wait is
bounded by the process group's timeout.
"""

from __future__ import annotations

import itertools
import secrets
from collections.abc import Callable, Sequence
from typing import Any, Protocol

import numpy as np
import torch
import torch.distributed as dist

from evershard._step import residents
from evershard._step.together import Rank
from evershard._torch.device import Placed, bus
from evershard._torch.ranks import device_means
from evershard._torch.ranks.waiting import waiting_for_all
from evershard._torch.tables import Occurrences, combined
from evershard.errors import EvershardError, NonFiniteGradient, PerformanceWarning

BACKWARD, _ONCE = 1, 2
#: What a rank sends of each weight: ids, rows and counts.
PARTS = 3
#: Averaging without sharding warns above this many ranks, or bytes of rows that a rank receives in a backward pass.
UNSHARDED_RANKS_MAX, UNSHARDED_BYTES_MAX = 8, 16_000_000
OUT_OF_STEP = (
    "the ranks ran different numbers of backward passes, writes or loads on the tables: use a table in "
    "every pass, with empty ids if necessary, or pass distributed=False to the Optimizer"
)
NON_FINITE = "the ranks' gradient has NaN or an infinity, so no rank has pushed it: call zero_grad() to skip the batch"
#: In place of a stamp.
_NON_FINITE = -1
_NO_BYTES = np.empty(0, np.uint8)


def world_size() -> int:
    """The number of ranks; 0 without ``torch.distributed``."""
    return dist.get_world_size() if dist.is_available() and dist.is_initialized() else 0


def device_for(group: Any, weights: torch.device) -> torch.device:
    """Where the group's collectives need their tensors."""
    # get_backend() is "undefined" after a plain init_process_group().
    backends = str(dist.get_backend_config(group))
    kinds = [entry.partition(":")[0] for entry in backends.split(",") if ":" in entry]
    if "cpu" in kinds or (not kinds and backends != "nccl"):
        return torch.device("cpu")
    if weights.type != "cpu":
        return weights
    # Without an index, it is the device that the program has selected.
    return getattr(group or dist.group.WORLD, "bound_device_id", None) or torch.device(kinds[0] if kinds else "cuda")


def gather(values: np.ndarray, group: Any, device: torch.device) -> list[np.ndarray]:
    """Each rank's values, which have one shape. Through a device, that takes one wait for any number of ranks."""
    (own,) = bus.upload([values], device)
    gathered = [torch.empty_like(own) for _ in range(dist.get_world_size(group))]
    dist.all_gather(gathered, own, group)
    return [tensor.numpy() for tensor in bus.download(gathered)]


def _payload(parts: Sequence[np.ndarray], size: int, divisor: np.float32) -> np.ndarray:
    """The bytes of each weight's `PARTS`, with the rows divided, and padded to `size`. One more part may follow."""
    payload, start = np.zeros(max(size, 1), np.uint8), 0
    for at, part in enumerate(parts):
        place, start = payload[start : start + len(part)], start + len(part)
        if at % PARTS == 1:
            np.divide(part.view(np.float32), divisor, out=place.view(np.float32))
        else:
            place[:] = part
    return payload


def _pending(handle: Any, device: torch.device | None) -> tuple[np.ndarray | None, np.ndarray | Placed] | None:
    """With a device, the rows are there."""
    if device is None:
        return handle.pending()
    pending = handle.pending_placed()
    if pending is None or isinstance(pending[1], Placed):
        return pending
    return pending[0], Placed.of(pending[0], pending[1], device)


def _new_stamp() -> int:
    return 1 + secrets.randbits(62)


class Ranks:
    """The collectives of one `Optimizer`. Each weight has a `table` and a `handle`."""

    def __init__(self, group: Any, weights: Sequence[Any], device: torch.device):
        self.group = group
        self.weights = weights
        self.device = device_for(group, device)
        #: Inside DDP's ``join()``, once a rank has run out of data: the ranks that still have some.
        self.active: list[int] | None = None
        #: A random number that the ranks agreed on in the last call of `once`.
        self.stamp = 0
        #: The bytes of the tables' rows that each rank sent in the last `sum`. Dense tensors do not count.
        self._row_bytes: list[int] = []

    @property
    def is_first(self) -> bool:
        """Whether this rank runs the actions of `once`."""
        return bool(dist.get_rank(self.group) == (self.active or [0])[0])

    def average(self, has_joined: bool = False, counts_joined: bool = True) -> None:
        """Replaces each handle's gradient with the mean over the ranks. A rank that has joined adds nothing."""
        device = self._rows_device()
        gradients = [None if has_joined else _pending(weight.handle, device) for weight in self.weights]
        before = [Occurrences() if has_joined else weight.handle.occurrences for weight in self.weights]
        self.sum(gradients, before, has_joined, lambda joined: len(joined) - (0 if counts_joined else joined.sum()))

    def sum(
        self,
        gradients: Sequence[Any],
        occurrences: Sequence[Occurrences],
        has_joined: bool,
        divisor_of: Callable[[np.ndarray], int],
    ) -> None:
        """Gives each handle the sum of the ranks' ids, rows and local counts.

        The divisor may depend on which ranks have joined.
        """
        parts: list[np.ndarray] = []
        for weight, gradient, (local, _) in zip(self.weights, gradients, occurrences):
            ids, rows = gradient or (None, None)
            arrays = (ids, None if isinstance(rows, Placed) else rows, np.concatenate(local) if local else None)
            parts += [_NO_BYTES if array is None else array.ravel().view(np.uint8) for array in arrays]
            weight.handle.grad = None
        resident = self._resident()
        parts.append(_NO_BYTES if resident is None else self._exported(resident, gradients))
        joined, sizes = self.meet(BACKWARD, has_joined, [len(part) for part in parts])
        sizes = sizes.astype(np.int64)
        self.active = np.flatnonzero(joined == 0).tolist() if joined.any() else None
        # An id has 8 bytes, and each of its row's weights 4.
        dims = [getattr(one.table, "dim", 0) for one in self.weights]
        self._row_bytes = (sizes[:, :-1:PARTS] // 2 * dims).sum(1).tolist()
        gathered = self._gather(_payload(parts, int(sizes.sum(1).max()), np.float32(divisor_of(joined))))
        received = [np.split(data, np.cumsum(lengths)) for lengths, data in zip(sizes, () if has_joined else gathered)]
        for rank, pieces in enumerate(received):
            if resident is not None and rank != dist.get_rank(self.group):
                resident.import_rows(pieces[len(parts) - 1].tobytes())
        if (device := self._rows_device()) is not None:
            self._sum_on(device, gradients, received, divisor_of(joined))
        for at, (weight, (_, agreed)) in enumerate(zip(self.weights, occurrences)):
            terms = []
            for pieces in received:
                ids, rows, counts = pieces[PARTS * at : PARTS * (at + 1)]
                if len(counts):
                    agreed = combined(agreed, (counts.copy().view(np.uint64).reshape(-1, 2),))
                if len(ids) and device is None:
                    terms.append((ids.copy().view(np.uint64), rows.view(np.float32).reshape(-1, weight.table.dim)))
                elif len(rows):
                    weight.handle.accumulate(None, rows.view(np.float32).reshape(weight.table.shape))
            if terms:
                weight.handle.set_sum(terms)
            weight.handle.occurrences = Occurrences((), agreed)

    def _rows_device(self) -> torch.device | None:
        """The accelerator on which the gradients are averaged. It is None on all ranks or on none."""
        device = self.weights[0].handle.rows_device
        return device if device is not None and device_means.reaches(self.group, device) else None

    def _sum_on(
        self, device: torch.device, gradients: Sequence[Any], received: list[list[np.ndarray]], divisor: int
    ) -> None:
        """The part of `sum` for rows on an accelerator. The tables are in the order of their own sums."""
        used = [at for at in range(len(self.weights)) if any(len(pieces[PARTS * at]) for pieces in received)]
        used.sort(key=lambda at: (self.weights[at].table.dim, self.weights[at].table.name))
        for dim, group in itertools.groupby(used, lambda at: self.weights[at].table.dim):
            places = list(group)
            own = [gradients[at] and gradients[at][1] for at in places]
            ids = [[pieces[PARTS * at].copy().view(np.uint64) for pieces in received] for at in places]
            for at, mean in zip(places, device_means.average(own, ids, dim, divisor, self.group, device)):
                self.weights[at].handle.accumulate(mean.ids, mean)

    def recommend_sharding(self) -> None:
        """Follows `average`, and warns once if that was costly. All ranks come to the same result."""
        ranks, received = len(self._row_bytes), sum(self._row_bytes) - min(self._row_bytes)
        if ranks > UNSHARDED_RANKS_MAX or received > UNSHARDED_BYTES_MAX:
            self.weights[0].table.cluster._catalog.warn_once(
                f"each of the {ranks} ranks sums the table gradients of all ranks, so a step gets slower with every "
                f"rank: pass distributed='sharded' to the Run or the Optimizer. A rank received {received / 1e6:.1f} "
                "MB of them in this backward pass",
                PerformanceWarning,
                key="unsharded",
            )

    def on_all(self, value: bool) -> bool:
        """Whether it is true on all ranks. Inside ``join()``, only this rank counts."""
        if self.active is not None:
            return value
        return bool(self._numbers(value).all())

    def are_equal(self, number: int) -> bool:
        """Whether all ranks have this number."""
        return bool((self._numbers(number) == number).all())

    def from_first(self, action: Callable[[], Sequence[int]], count: int) -> list[int]:
        """Runs `action` on the first rank, and returns its `count` numbers on all. A meeting must precede this."""
        message = np.zeros(1 + count, np.int64)
        try:
            if self.is_first:
                message[1:] = action()
                message[0] = _new_stamp()
        finally:
            self.stamp, *numbers = self._gather(message)[0].tolist()
        self._require_success()
        return list(numbers)

    def bytes_of_first(self, data: bytes) -> bytes:
        """The other ranks pass no bytes."""
        padded = np.zeros(int(self._gather(np.array([len(data)], np.int64))[0][0]), np.uint8)
        padded[: len(data)] = np.frombuffer(data, np.uint8)
        return self._gather(padded)[0].tobytes()

    def bytes_of_all(self, data: bytes) -> list[bytes]:
        """Those of each rank."""
        sizes = self._numbers(len(data)).astype(np.int64)
        if not sizes.any():
            return [b""] * len(sizes)
        padded = np.zeros(sizes.max(), np.uint8)
        padded[: len(data)] = np.frombuffer(data, np.uint8)
        return [one[:size].tobytes() for one, size in zip(self._gather(padded), sizes)]

    def once(self, action: Callable[[], None]) -> None:
        """Runs `action` on the first rank, after all ranks have finished reading and before any continues."""
        if self.active is None:
            self._numbers(0)
        else:
            self._exchange(0, to_first=True)
        stamp = 0
        try:
            if self.is_first:
                action()
                stamp = _new_stamp()
        except NonFiniteGradient:
            stamp = _NON_FINITE
            raise
        finally:
            if self.active is None:
                self.stamp = int(self._gather(np.array([stamp], np.int64))[0][0])
            else:
                self.stamp = self._exchange(stamp, to_first=False)
        self._require_success()

    def once_at_length(self, action: Callable[[], None]) -> None:
        """As `once`, for an action that may take longer than the group's timeout."""
        if self.active is not None:
            return self.once(action)
        self.once(lambda: None)
        failures = []
        with waiting_for_all(self.stamp, dist.get_world_size(self.group)):
            try:
                if self.is_first:
                    action()
            except BaseException as error:
                failures.append(error)

        def report() -> None:
            if failures:
                raise failures.pop()

        return self.once(report)

    def _require_success(self) -> None:
        if self.stamp == _NON_FINITE:
            raise NonFiniteGradient(NON_FINITE)
        if not self.stamp:
            raise EvershardError("the first rank could not update the tables: see its error")

    def _numbers(self, own: int) -> np.ndarray:
        """Each rank's. The meeting has the size of that in `sum`, so that a wrong phase is noticed."""
        return self.meet(_ONCE, False, [own] * (PARTS * len(self.weights) + 1))[1][:, 0]

    def _resident(self) -> Rank | None:
        """The rows of this rank, if all ranks train these weights on resident rows."""
        if not residents.are_open():
            return None
        found = (residents.holding(weight.table.cluster, weight.table.name) for weight in self.weights)
        return next((one for one in found if isinstance(one, Rank)), None)

    def _exported(self, resident: Rank, gradients: Sequence[tuple[np.ndarray, np.ndarray] | None]) -> np.ndarray:
        """This rank has looked up its gradients' rows, so the others need not pull them for the step."""
        ids = {weight.table.name: one[0] for weight, one in zip(self.weights, gradients) if one is not None}
        return np.frombuffer(resident.export_rows(ids), np.uint8)

    def _exchange(self, number: int, to_first: bool) -> int:
        """Sends a number between the first active rank and the others. Ranks that have joined take no part."""
        first, *others = (r if self.group is None else dist.get_global_rank(self.group, r) for r in self.active or ())
        message = torch.tensor([number], device=self.device)
        for peer in others if self.is_first else [first]:
            (dist.recv if self.is_first == to_first else dist.send)(message, peer, self.group)
        return int(message)

    def meet(self, phase: int, has_joined: bool, numbers: Any) -> tuple[np.ndarray, np.ndarray]:
        """Whether each rank has joined, and its numbers. Raises unless all ranks are in this phase."""
        gathered = np.stack(self._gather(np.array([phase, has_joined, *numbers], np.int64)))
        if (gathered[:, 0] != phase).any():
            raise RuntimeError(OUT_OF_STEP)
        return gathered[:, 1], gathered[:, 2:]

    def _gather(self, values: np.ndarray) -> list[np.ndarray]:
        return gather(values, self.group, self.device)


class HasRanks(Protocol):
    def table_ranks(self) -> Ranks | None:
        """The ranks over which an optimizer averages, if any."""


def on_first_rank(action: Callable[[], None], device: torch.device) -> None:
    """Runs `action` once, however long it takes. With ``torch.distributed``, all ranks must call this."""
    if world_size() > 1:
        Ranks(None, (), device).once_at_length(action)
    else:
        action()
