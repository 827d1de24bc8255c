"""Collects values during a backward pass and delivers them together when the whole pass has succeeded.

The values live only in the autograd engine's final callbacks, so a pass that raises leaves nothing behind.
Reentrant checkpointing runs a nested pass inside a node of the outer one. A nested pass hands its values to
the outer pass through a hook on the nodes that follow.
"""

from __future__ import annotations

import sys
import threading
import weakref
from collections.abc import Callable
from types import FrameType
from typing import Any

from torch.autograd import Variable
from torch.autograd.function import BackwardCFunction

_thread = threading.local()


def after_backward(deliver: Callable[[list], None], values: list) -> None:
    """Adds values to the running pass. All calls of one pass must give the same `deliver`."""

    def collect() -> None:
        batch = _thread.batch() if getattr(_thread, "batch", None) else None
        if batch is None:
            batch = _Batch(deliver)
            _thread.batch = weakref.ref(batch)
            # Runs after all callbacks that were queued during the pass, including those of DDP.
            Variable._execution_engine.queue_callback(batch.finish)
        batch.values.extend(values)

    Variable._execution_engine.queue_callback(collect)


class _Batch:
    def __init__(self, deliver: Callable[[list], None]):
        self.deliver = deliver
        self.values: list = []

    def finish(self) -> None:
        _thread.batch = None
        node, caller = _enclosing_node()
        if node is None:
            self.deliver(self.values)
            return

        def resume(*_: Any) -> None:
            for hook in hooks:
                hook.remove()
            values, self.values = self.values, []
            # Another caller means that the outer pass failed and a later one reached the same node.
            if sys._getframe().f_back is caller:
                after_backward(self.deliver, values)

        following = {successor for successor, _ in node.next_functions if successor is not None}
        hooks = [successor.register_hook(resume) for successor in following]


def _enclosing_node() -> tuple[Any, FrameType | None]:
    """The autograd node that started this pass, and the frame that started that node's pass."""
    frame: FrameType | None = sys._getframe()
    while frame is not None:
        if frame.f_code.co_name.startswith("apply") and isinstance(
            frame.f_locals.get("self"), BackwardCFunction
        ):
            return frame.f_locals["self"], frame.f_back
        frame = frame.f_back
    return None, None
