"""Allocates pinned memory, and keeps forked processes from freeing it.

Freeing pinned memory that a copy has used calls the driver, which aborts a forked process such as a ``DataLoader``
worker. A buffer or a pinned batch may be garbage at the fork, as those of a finished `Run` are. So once this process
has pinned memory, its children never collect the objects that they inherit.
"""

from __future__ import annotations

import gc
import os

import torch

_has_pinned = _is_paused = False


def host_bytes(size: int, is_pinned: bool) -> torch.Tensor:
    """An uninitialized buffer on the host."""
    global _has_pinned
    _has_pinned |= is_pinned
    return torch.empty(size, dtype=torch.uint8, device="cpu", pin_memory=is_pinned)


def _pause() -> None:
    """Other hooks run in the child before `_in_child`, and could start a collection."""
    global _is_paused
    if _has_pinned and gc.isenabled():
        gc.disable()
        _is_paused = True


def _resume() -> None:
    global _is_paused
    if _is_paused:
        _is_paused = False
        gc.enable()


def _in_child() -> None:
    if _has_pinned:
        gc.freeze()
    _resume()


os.register_at_fork(before=_pause, after_in_parent=_resume, after_in_child=_in_child)
