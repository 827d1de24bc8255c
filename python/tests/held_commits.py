"""Holds back every overlapped commit until the next push, or until the program waits for it."""

import threading

from evershard._step import queue as queues
from evershard._step.queue import StepQueue
from evershard.torch import Optimizer

#: Ends the hold if the program hangs in another kind of wait.
SECONDS_MAX = 20


class HeldCommits:
    """`patch` is `monkeypatch.setattr`, or `setattr` in a process of its own."""

    def __init__(self, patch):
        self._gate = threading.Event()
        self._gate.set()
        tick = StepQueue.tick

        def held_tick(queue, cursor, step):
            if queue.is_behind:
                gate = self._gate = threading.Event()
                step.before_sending.append(lambda: gate.wait(SECONDS_MAX) or gate.set())
            return tick(queue, cursor, step)

        patch(StepQueue, "tick", held_tick)
        # The test's other connections stand for other processes.
        patch(queues, "await_exact_ticks", lambda but=(): None)
        for name in ("drain", "wait", "prepare_tick", "let_commit"):
            patch(StepQueue, name, self._releasing(getattr(StepQueue, name)))
        # One rank pushes for all, and its commit needs the ticks of the others.
        patch(Optimizer, "_push", self._releasing(Optimizer._push))

    @property
    def is_holding(self):
        return not self._gate.is_set()

    def _releasing(self, method):
        def call(*args, **kwargs):
            self._gate.set()
            return method(*args, **kwargs)

        return call
