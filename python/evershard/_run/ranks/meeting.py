"""Brings the ranks of one start together, in a store that may still hold the keys of dead ranks.

torchrun keeps its store across restarts, and hosts differ in their count of restarts. So rank 0 chooses a new token
for each start, and the others believe it only once they have seen that rank 0 is alive::

    rank 0                                   every other rank
    sets  offer = [token, port]
    adds to beats/TOKEN, again and again     reads the offer until its beats change
                                             links itself to that port, and adds to ready/TOKEN
    adds _GO to beats/TOKEN when all are     waits for _GO

Until a rank has its link, a `RollCall` shows whether it is alive.
"""

from __future__ import annotations

import contextlib
import datetime
import json
import os
import socket
import sys
import time
from collections.abc import Iterator

import torch.distributed as dist

from evershard._run.ranks.links import CONNECT_SECONDS, Links, Loss
from evershard._run.ranks.roll_call import RollCall
from evershard._run.ranks.start_watch import StartWatch

_GO = 1 << 40
_POLL_SECONDS_MIN, _POLL_SECONDS_MAX = 0.001, 0.1
#: PyTorch looks up host names while it connects, which may take several timeouts of a name server.
_OPEN_SECONDS = 60.0
_STORE = "the store at $MASTER_ADDR"


def store_outlives_ranks() -> bool:
    return os.environ.get("TORCHELASTIC_USE_AGENT_STORE") == "True"


def open_store(watch: StartWatch, timeout: datetime.timedelta | None = None) -> dist.Store:
    """The store of the launcher, or else of rank 0. It waits for the store's host, by default for 30 minutes."""
    if watch.links.rank and timeout is None:
        _await_store(os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"]), watch)
        watch.expect(_STORE, max(_OPEN_SECONDS, watch.links.seconds))
    store: dist.Store = next(dist.rendezvous("env://", timeout=timeout or dist.default_pg_timeout))[0]
    watch.relax()
    store.set_timeout(dist.default_pg_timeout)
    return store


def meet(store: dist.Store, watch: StartWatch) -> str:
    """Returns the token of this start once all ranks have come.

    Raises:
        TimeoutError: they have not come within 30 minutes.
    """
    store = dist.PrefixStore("evershard/meeting", store)
    try:
        return _follow(store, watch) if watch.links.rank else _lead(store, watch)
    finally:
        watch.relax()


def link(links: Links, port: int, token: str) -> None:
    """A start does not need the link, and earlier releases did not need its port."""
    if not links.connect(port, token):
        print(
            f"rank {links.rank} cannot reach rank 0 at {os.environ['MASTER_ADDR']}:{port}, so neither would notice "
            "the loss of the other before the first loop: allow all TCP ports between the hosts",
            file=sys.stderr,
            flush=True,
        )


def _lead(store: dist.Store, watch: StartWatch) -> str:
    links = watch.links
    roll_call = RollCall(store, watch)
    store.set("offer", json.dumps([links.token, links.port]))
    store.add("offers", 1)
    for _ in _polls():
        watch.expect(_STORE)
        if store.add(f"ready/{links.token}", 0) == links.size - 1:
            roll_call.withdraw()
            store.add(f"beats/{links.token}", _GO)
            return links.token
        roll_call.renew()
        store.add(f"beats/{links.token}", 1)
    missing = [rank for rank in range(1, links.size) if not store.add(f"ready/{links.token}/{rank}", 0)]
    raise TimeoutError(f"the ranks {missing} have not started: see their errors")


def _follow(store: dist.Store, watch: StartWatch) -> str:
    roll_call = RollCall(store, watch)
    token, port = _await_offer(store, watch, roll_call)
    watch.relax()
    link(watch.links, port, token)
    watch.expect("rank 0")
    roll_call.withdraw()
    # This rank may replace one that was ready already.
    if store.add(f"ready/{token}/{watch.links.rank}", 1) == 1:
        store.add(f"ready/{token}", 1)
    seen = 0
    for _ in _polls():
        beats = store.add(f"beats/{token}", 0)
        if beats >= _GO:
            return token
        # The beats pause while another thread of rank 0 holds the GIL, and its link does not.
        if beats != seen or watch.links.is_complete:
            watch.expect("rank 0")
        seen = beats
        roll_call.renew()
    raise TimeoutError("not all ranks have started: see the error of rank 0")


def _await_offer(store: dist.Store, watch: StartWatch, roll_call: RollCall) -> tuple[str, int]:
    seen = ("", 0)
    for _ in _polls():
        watch.expect(_STORE)
        roll_call.renew()
        if not store.add("offers", 0):
            continue
        token, port = json.loads(store.get("offer"))
        beats = store.add(f"beats/{token}", 0)
        if token == seen[0] and seen[1] < beats < _GO:
            return token, port
        seen = (token, beats)
    raise TimeoutError("rank 0 has not started: see its errors")


def _await_store(host: str, port: int, watch: StartWatch) -> None:
    """The kernel accepts connections for a frozen store too, but only a live one closes them."""
    # A store looks up the name of its first client. That of torchrun has done so before any rank starts.
    seconds = watch.links.seconds if store_outlives_ranks() else max(_OPEN_SECONDS, watch.links.seconds)
    for _ in _polls():
        with contextlib.suppress(OSError), socket.create_connection((host, port), CONNECT_SECONDS) as connection:
            connection.shutdown(socket.SHUT_WR)
            connection.settimeout(seconds)
            try:
                connection.recv(1)
                return
            except TimeoutError:
                watch.report_absence(Loss(f"{_STORE} has not answered for {seconds:g} s", (0, "")))
    raise TimeoutError(f"no store answers at {host}:{port}: check $MASTER_ADDR, and the errors of rank 0")


def _polls() -> Iterator[None]:
    """Pauses between its items, the longer the later, and ends at PyTorch's default timeout."""
    began = time.monotonic()
    while (waited := time.monotonic() - began) < dist.default_pg_timeout.total_seconds():
        yield
        time.sleep(min(max(waited / 8, _POLL_SECONDS_MIN), _POLL_SECONDS_MAX))
