"""Collects values during a backward pass and delivers them together when the whole pass has succeeded.

The values live only in the autograd engine's final callbacks, so a pass that raises leaves nothing behind.
Reentrant checkpointing runs a nested pass inside a node of the outer one. A nested pass hands its values to
the outer pass through a hook on the nodes that follow.
"""

from __future__ import annotations

import contextvars
import threading
import weakref
from collections.abc import Callable
from typing import Any

from torch.autograd.function import BackwardCFunction

from evershard._step.threads import Owner, owner
from evershard._torch.compat import interpreter, private
from evershard.timing import OTHER, Span

#: The final callbacks of a pass run one after another, on one thread.
_thread = threading.local()
_starter: contextvars.ContextVar[Owner | None] = contextvars.ContextVar("starter", default=None)
_last_starter: Owner | None = None


def announce() -> None:
    """Makes a device's thread act for this one in the backward passes that this one starts."""
    global _last_starter
    _last_starter = owner()
    _starter.set(_last_starter)


def find_starter() -> Owner | None:
    """Whom a device's thread acts for. Unless PyTorch tells, that is the last thread to `announce` itself."""
    if private.pass_number() == -1:
        return None
    context = private.context_of_pass()
    if context is None:
        return _last_starter
    # A nested pass gets the context of this thread.
    _starter.set(context.get(_starter))
    return _starter.get()


def after_backward(deliver: Callable[[list], None], values: list) -> None:
    """Adds values to the running pass. All calls of one pass must give the same `deliver`."""
    task = private.pass_number()

    def collect() -> None:
        batch = _thread.batch() if getattr(_thread, "batch", None) else None
        if batch is None:
            batch = _Batch(deliver, task)
            _thread.batch = weakref.ref(batch)
            # Runs after all callbacks that were queued during the pass, including those of DDP.
            private.at_end_of_pass(batch.finish)
        batch.values.extend(values)

    private.at_end_of_pass(collect)


class _Batch:
    def __init__(self, deliver: Callable[[list], None], task: int):
        self.deliver = deliver
        #: The number of the pass. Passes are numbered in the order they start, on whatever thread they run.
        self.task = task
        self.values: list = []

    def finish(self) -> None:
        _thread.batch = None
        with Span(OTHER):
            node = interpreter.enclosing_node(BackwardCFunction)
        if node is None:
            self.deliver(self.values)
            return

        def resume(*_: Any) -> None:
            # A later pass may reach the same node: another nested one, or any after the outer pass failed.
            if private.pass_number() < self.task:
                for hook in hooks:
                    hook.remove()
                values, self.values = self.values, []
                after_backward(self.deliver, values)

        following = {successor for successor, _ in node.next_functions if successor is not None}
        hooks = [successor.register_hook(resume) for successor in following]
