"""Observes the collectives of a process group, which older versions of PyTorch cannot."""

from __future__ import annotations

from collections.abc import Callable

import torch.distributed as dist


def call_before(group: dist.ProcessGroup, hook: Callable[[object], None]) -> Callable[[], None]:
    """The thread that starts a collective of the group first calls `hook`. The result removes the hook."""
    if not hasattr(dist.ProcessGroup, "register_pre_hook"):
        return lambda: None
    group.register_pre_hook(id(hook), hook)
    return lambda: group.unregister_pre_hook(id(hook))
