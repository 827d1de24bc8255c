"""``distributed="sharded"``: each id has an owner rank, which sums its gradients and pushes them.

A backward pass takes three collectives, whatever the number of tables: the sizes, the gradients, and the norms. The
tensors of `DenseParameters` travel with them, and end up whole on every rank. Once a rank has run out of data inside
DDP's ``join()``, the others average as without sharding.
"""

from __future__ import annotations

import math
import secrets
import zlib
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
import torch
import torch.distributed as dist

from evershard._torch.device import bus
from evershard._torch.grad.handle import Handle
from evershard._torch.grad.share import Share, owners
from evershard._torch.ranks import NON_FINITE, OUT_OF_STEP, PARTS, Poll, Ranks, records
from evershard._torch.tables import Occurrences, combined
from evershard.errors import EvershardError, NonFiniteGradient

_SHARDED_BACKWARD, STEP, TICK, _FINITE = 3, 4, 5, 6
#: A meeting's numbers start with the phase, whether the rank has joined, and a random number.
_FIELDS = 3
#: Ranks on different processors may compute clipping factors that differ by this fraction.
_SCALE_TOLERANCE = 1e-5
DIFFERENT = (
    "the ranks changed the tables' gradients in different ways, or differ in their learning rates, steps or jobs, but "
    "each pushes only its share: run the same clipping, scaling, zero_grad(), step() and schedule on every rank, or "
    "use distributed=True instead of 'sharded'"
)


class ShardedRanks(Ranks):
    """The collectives of one sharded `Optimizer`."""

    def __init__(self, group: Any, weights: Sequence[Any], device: torch.device):
        super().__init__(group, weights, device)
        self.rank, self.size = dist.get_rank(group), dist.get_world_size(group)
        self.poll = Poll(self.rank, self.size)
        #: The order of a norm that later backward passes reduce besides 1, 2 and infinity; 0 for none.
        self.wanted_order = 0.0
        #: A random number that the ranks agreed on in their last meeting.
        self.token = 1
        self._saw_non_finite = False
        self._dense = [weight.handle for weight in weights if not weight.handle.source.is_table]
        self._tables = [weight.handle for weight in weights if weight.handle.source.is_table]
        self._by_dim: dict[int, list[Handle]] = {}
        for handle in self._tables:
            self._by_dim.setdefault(handle.source.width, []).append(handle)

    def average(self, has_joined: bool = False, counts_joined: bool = True) -> None:
        """Replaces each table's gradient with this rank's share of the mean."""
        held = [share if share is not None and not share.is_zero else None for share in self.shares()]
        with np.errstate(all="ignore"):
            groups = [(dim, _parts(tables, _new_parts)) for dim, tables in self._by_dim.items()]
            groups.append((1, records.count_parts([handle.occurrences.local for handle in self._tables])))
            dense, is_present = self._dense_slices()
            message, counts = records.split(groups, dense)
            common = [self.wanted_order, *summary(held)]
            joined, numbers = self.meet(_SHARDED_BACKWARD, has_joined, np.c_[np.tile(common, (self.size, 1)), counts])
            self.poll.restart(self.token)
            summaries = numbers[:, 1 : len(common)]
            if joined.any():
                if summaries[joined == 0, 0].any():
                    require_equal(summaries)
                    self._make_whole(has_joined)
                elif not has_joined:
                    self._drop_shares()
                super().average(has_joined, counts_joined)
                return
            require_equal(summaries)
            self.active = None
            widths, tails = [records.HEAD + dim for dim, _ in groups], np.full(self.size, dense.shape[1])
            sent, sizes = (np.c_[one * widths, tails].astype(np.int64) for one in (counts, numbers[:, len(common) :]))
            received = self._swap(message, sent.sum(1).tolist(), sizes.sum(1).tolist())
            self._reduce(received, sizes, is_present, float(numbers[:, 0].max()))

    def shares(self) -> list[Share | None]:
        """That of each table, if its gradient is one."""
        return [one.stored_gradient if isinstance(one.stored_gradient, Share) else None for one in self._tables]

    def pending(self, handle: Handle) -> tuple[np.ndarray | None, np.ndarray] | None:
        """What this rank pushes. A gradient that is whole on every rank goes through the first."""
        share = handle.stored_gradient
        if not isinstance(share, Share):
            return handle.pending() if self.is_first else None
        if handle.is_applied and share.is_zero:
            return None
        ids, rows = share.owned()
        return (ids, rows) if len(ids) else None

    def require_finite(self) -> None:
        """Raises on all ranks if one could not push its share. They meet only if the backward pass gave a reason."""
        is_suspect = self._saw_non_finite or not all(math.isfinite(one.scale) for one in self.shares() if one)
        dense = [handle.stored_gradient for handle in self._dense if handle.stored_gradient is not None]
        # These are equal on all ranks.
        is_finite = all(math.isfinite(one.sum()) or one.isfinite().all() for one in dense)
        if is_suspect:
            pending = [self.pending(handle) for handle in self._tables]
            is_finite &= all(np.isfinite(one[1]).all() for one in pending if one is not None)
            is_finite = bool(self.meet(_FINITE, False, [is_finite])[1].all())
        if not is_finite:
            raise NonFiniteGradient(NON_FINITE)

    def push(self, state: list[float], publish: Callable[[], None], send: Callable[[], None]) -> None:
        """For pushes that apply on arrival. They start when all ranks have finished reading and are in one `state`."""
        for action, numbers in ((publish, state), (send, [0.0])):
            has_failed = True
            try:
                action()
                has_failed = False
            finally:
                answers = self.meet(STEP, False, [has_failed, *numbers])[1]
            if answers[:, 0].any():
                raise EvershardError(f"rank {answers[:, 0].argmax()} could not update the tables: see its error")
            require_equal(answers[:, 1:])

    def meet(self, phase: int, has_joined: bool, numbers: Any) -> tuple[np.ndarray, np.ndarray]:
        """`numbers` may have a row for each rank. All meetings have one size, so a wrong phase is noticed."""
        end = _FIELDS + np.shape(numbers)[-1]
        message = np.zeros((self.size, _FIELDS + 3 + PARTS * len(self.weights)))
        message[:, :_FIELDS], message[:, _FIELDS:end] = (phase, has_joined, 1 + secrets.randbits(52)), numbers
        answers = self._swap(message)
        if (answers[:, 0] != phase).any():
            raise RuntimeError(OUT_OF_STEP)
        self.token = int(answers[0, 2])
        return answers[:, 1].astype(int), answers[:, _FIELDS:end]

    def _reduce(self, received: np.ndarray, sizes: np.ndarray, is_present: np.ndarray, order: float) -> None:
        """Sums this rank's gradients, and shares their statistics and the dense tensors.

        `sizes` has a row for each rank's message: the words of each dim, of the ids' counts, and of the dense slice.
        """
        ends = np.cumsum(sizes).reshape(sizes.shape)
        *spans, count_spans, dense_spans = np.stack([ends - sizes, ends], 2).swapaxes(0, 1)
        means: list[tuple[Handle, records.Mean]] = []
        own = []
        for (dim, tables), span in zip(self._by_dim.items(), spans):
            found, statistics = records.average(received, span, _parts(tables, _held_parts), (len(tables), dim), order)
            means += zip(tables, found)
            own.append(statistics)
        mean = np.zeros(sizes[0, -1], np.float32)
        for start, end in dense_spans.tolist() if self._dense else ():
            mean += received[start:end] / np.float32(self.size)
        statistics = np.concatenate([*own, is_present])
        message = np.concatenate([statistics.view(np.float32), mean])
        answers = self._swap(np.tile(message, (self.size, 1)))
        statistics = answers[:, : 2 * len(statistics)].copy().view(np.float64)
        tables_end = statistics.shape[1] - len(self._dense)
        earlier = [handle.occurrences.agreed for handle in self._tables]
        self._set_shares(means, statistics[:, :tables_end].reshape(self.size, -1, records.POWERS + 1), order)
        lookups = records.unpack_counts(received, count_spans)
        for at, handle in enumerate(self._tables):
            handle.occurrences = Occurrences((), combined(earlier[at], lookups.get(at, ())))
        self._set_dense(answers[:, len(message) - len(mean) :].reshape(-1), statistics[:, tables_end:].any(0))

    def _set_shares(self, means: list[tuple[Handle, records.Mean]], statistics: np.ndarray, order: float) -> None:
        totals = statistics.sum(0)
        self._saw_non_finite = not np.isfinite(totals[:, records.ABSOLUTE]).all()
        totals[:, records.MIN] = statistics[:, :, records.MIN].min(0)
        totals[:, records.MAX] = statistics[:, :, records.MAX].max(0)
        totals[:, records.SQUARES] **= 0.5
        totals[:, records.POWERS] **= 1 / (order or 1)
        for number, ((handle, (ids, rows)), total) in enumerate(zip(means, totals.tolist())):
            share, source, low, high = None, handle.source, total[records.MIN], total[records.MAX]
            if total[records.COUNT]:
                if total[records.COUNT] != source.shape[0]:
                    # A NaN stays, as the first argument.
                    low, high = min(low, 0.0), max(high, 0.0)
                known = {order: total[records.POWERS]} if order else {}
                known.update({1.0: total[records.ABSOLUTE], 2.0: total[records.SQUARES]})
                known[math.inf] = max(abs(low), abs(high))
                origin = (self.token + number) & 0xFFFFFFFF
                share = Share(source, ids, torch.from_numpy(rows), self, origin, {**known, "min": low, "max": high})
            handle.set_gradient(share)

    def _dense_slices(self) -> tuple[np.ndarray, np.ndarray]:
        """The gradients of all dense tensors as one slice for each rank, and which tensors have one."""
        total = sum(handle.source.width for handle in self._dense)
        slices, is_present = np.zeros((self.size, -(-total // self.size)), np.float32), np.zeros(len(self._dense))
        start = 0
        for at, handle in enumerate(self._dense):
            pending = handle.pending()
            if pending is not None:
                slices.reshape(-1)[start : start + pending[1].size], is_present[at] = pending[1].reshape(-1), 1
            start += handle.source.width
        return slices, is_present

    def _set_dense(self, values: np.ndarray, is_present: np.ndarray) -> None:
        for handle, has_gradient in zip(self._dense, is_present):
            source = handle.source
            handle.set_gradient(None)
            if has_gradient:
                handle.accumulate(None, values[: source.width].reshape(source.shape))
            values = values[source.width :]

    def _make_whole(self, has_joined: bool) -> None:
        """Gives the ranks that have data the gradients that they would have without sharding."""
        handles = [weight.handle for weight in self.weights]
        later = [_new_parts(handle) for handle in handles]
        before = [handle.occurrences for handle in handles]
        owned = [tuple(pairs[owners(pairs[:, 0], self.size) == self.rank] for pairs in one.agreed) for one in before]
        self.sum([_held(handle) for handle in handles], [Occurrences(one) for one in owned], has_joined, lambda _: 1)
        for handle, parts, (local, _) in zip(handles, () if has_joined else later, before):
            for ids, rows in parts:
                handle.accumulate(ids, rows)
            handle.add_counts(local)

    def _drop_shares(self) -> None:
        for handle, share in zip(self._tables, self.shares()):
            if share is not None:
                handle.set_gradient(None)

    def _swap(self, values: np.ndarray, sent: list[int] | None = None, wanted: list[int] | None = None) -> np.ndarray:
        """Sends a part of `values` to each rank, and returns the parts received. By default all have one size."""
        (own,) = bus.upload([values], self.device)
        result = own.new_empty(own.shape if wanted is None else sum(wanted))
        dist.all_to_all_single(result, own, wanted, sent, self.group)
        return bus.download([result])[0].numpy()


def summary(shares: Sequence[Share | None], context: Any = None) -> list[float]:
    """Numbers that are equal on ranks whose shares belong to one gradient. The first is 0 if there is nothing."""
    histories = [share and share.history for share in shares]
    is_empty = context is None and not any(shares)
    checksum = 0 if is_empty else 1 + zlib.crc32(repr((histories, context)).encode())
    return [checksum, *(1.0 if share is None else share.scale for share in shares)]


def require_equal(summaries: np.ndarray) -> None:
    """Raises unless the ranks' results of `summary` agree."""
    if (summaries != summaries[0]).any() and not (
        (summaries[:, 0] == summaries[0, 0]).all()
        and np.allclose(summaries, summaries[0], _SCALE_TOLERANCE, 0, equal_nan=True)
    ):
        raise RuntimeError(DIFFERENT)


def _new_parts(handle: Handle) -> list[Any]:
    """The ids and rows that this rank has added since the ranks last summed."""
    if isinstance(handle.stored_gradient, Share):
        return handle.stored_gradient.later.parts
    pending = handle.pending()
    return [] if pending is None else [pending]


def _held(handle: Handle) -> Any:
    """The ids and rows of this rank's share of the earlier mean, if there is one."""
    share = handle.stored_gradient
    return share.owned() if isinstance(share, Share) and not share.is_zero else None


def _held_parts(handle: Handle) -> list[Any]:
    held = _held(handle)
    return [held] if held else []


def _parts(tables: list[Handle], parts_of: Callable[[Handle], list[Any]]) -> list[records.Part]:
    return [(at, ids, rows) for at, handle in enumerate(tables) for ids, rows in parts_of(handle)]
