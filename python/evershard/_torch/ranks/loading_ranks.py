"""Runs the part of a load that changes the tables once, whether all ranks load or only the first.

A collective cannot tell the two apart, because it would be paired with whatever the other ranks call next. So the
ranks announce a load in the store of ``torch.distributed``. Each wait is bounded by the store's timeout.
"""

from __future__ import annotations

import os
import time
import weakref
from collections.abc import Callable
from typing import Any

import torch
import torch.distributed as dist

from evershard import _seat
from evershard._torch.compat import private
from evershard._torch.ranks.distributed import HasRanks, Ranks, world_size
from evershard.errors import EvershardError

#: How long the first rank waits for the others before it loads alone. A rank that comes later takes its result.
GRACE_SECONDS = 5.0
_TOGETHER, _FAILED = "together", "failed"
#: By process group: the step at which the first rank last loaded alone. It does not wait again for each table.
_alone_at: weakref.WeakKeyDictionary = weakref.WeakKeyDictionary()


def load_once(
    action: Callable[[bool], None],
    optimizer: HasRanks | None,
    device: torch.device,
    target: str,
    source: str,
    is_own: bool = False,
    has_first_passed: Callable[[], bool] | None = None,
) -> None:
    """Runs `action` on the first rank. Other ranks that call this return when it has ended.

    Args:
        action: is told whether other ranks may miss the load, and so keep their tables open.
        optimizer: the `Optimizer` of the tables, if they have one yet.
        target: identifies what is loaded.
        source: identifies the state, so that a rank does not take an earlier load of the first rank for its own.
        is_own: each rank has saved a state of its own, so their sources differ.
        has_first_passed: whether the first rank is beyond this point of the script.
    """
    ranks = None if optimizer is None else optimizer.table_ranks()
    if ranks is None and (optimizer is not None or world_size() <= 1):
        return action(False)
    group, stamp = (dist.group.WORLD, 0) if ranks is None else (ranks.group, ranks.stamp)
    first = 0 if group is dist.group.WORLD else dist.get_global_rank(group, 0)
    # The store of torchrun outlives a restart. That of a round does not, and its hosts differ in their counts.
    restarts = None if _seat.current() else os.environ.get("TORCHELASTIC_RESTART_COUNT")
    prefix = f"evershard/{restarts}/{first}/{stamp}/{target}"
    if dist.get_backend(group) == "mpi":
        # This backend has no store, so all ranks must load.
        is_together = True
    elif dist.get_rank() == first:
        is_together = _lead(_store(prefix), group, stamp, action, source)
    else:
        if has_first_passed is not None:
            _await_first(_store(prefix), first, has_first_passed)
        is_together = _follow(_store(prefix), None if is_own else source)
    if is_together:
        (ranks or Ranks(None, (), device)).once_at_length(lambda: action(False))
    return None


def _store(prefix: str) -> Any:
    return dist.PrefixStore(prefix, private.default_store())


def _lead(store: Any, group: Any, stamp: int, action: Callable[[bool], None], source: str) -> bool:
    """Returns True if all ranks have come. Otherwise it runs the action."""
    turn = store.add(f"turns of {dist.get_rank()}", 1)
    deadline = time.monotonic() + (0 if _alone_at.get(group) == stamp else GRACE_SECONDS)
    while store.add(f"arrived {turn}", 0) < dist.get_world_size(group) - 1:
        if time.monotonic() >= deadline:
            _alone_at[group], outcome = stamp, _FAILED
            try:
                action(True)
                outcome = f"loaded {source}"
            finally:
                store.set(f"outcome {turn}", outcome)
            return False
        time.sleep(0.002)
    _alone_at.pop(group, None)
    store.set(f"outcome {turn}", _TOGETHER)
    return True


def _await_first(store: Any, first: int, has_passed: Callable[[], bool]) -> None:
    turns, began = store.add(f"turns of {dist.get_rank()}", 0), time.monotonic()
    while True:
        waited = time.monotonic() - began
        is_over = (waited > GRACE_SECONDS and has_passed()) or waited > dist.default_pg_timeout.total_seconds()
        if store.add(f"turns of {first}", 0) > turns:
            return
        if is_over:
            raise EvershardError(f"rank {dist.get_rank()} loads a state that rank {first} has not: load on all ranks")
        time.sleep(min(max(waited / 4, 1e-3), 0.1))


def _follow(store: Any, source: str | None) -> bool:
    """Returns True if all ranks have come, and False once the first rank has loaded this state without them."""
    while True:
        turn = store.add(f"turns of {dist.get_rank()}", 1)
        store.add(f"arrived {turn}", 1)
        try:
            outcome = store.get(f"outcome {turn}").decode()
        except RuntimeError as error:
            raise EvershardError(
                "the first rank has not loaded the tables of this state: load it on all ranks, or on the first alone"
            ) from error
        if outcome == _FAILED:
            raise EvershardError("the first rank could not load the tables: see its error")
        if source is None or outcome in (_TOGETHER, f"loaded {source}"):
            return outcome == _TOGETHER
