"""Finds the learning-rate schedulers of an optimizer, which does not refer to them."""

from __future__ import annotations

import weakref
from typing import Any

from evershard._torch.compat import patches

#: By id, in the order of their creation.
_known: weakref.WeakValueDictionary[int, Any] = weakref.WeakValueDictionary()


def install() -> None:
    patches.wrap("new scheduler", _remember)
    patches.first_optimizer.add(_wrap_other_constructors)


def _wrap_other_constructors() -> None:
    for name in ("new plateau scheduler", "new sequential scheduler", "new chained scheduler"):
        patches.wrap(name, _remember)


def of(optimizer: Any) -> list[Any]:
    """The live schedulers of the optimizer, oldest first."""
    known = (reference() for reference in _known.valuerefs())
    return [one for one in known if one is not None and getattr(one, "optimizer", None) is optimizer]


def _remember(original: Any, self: Any, *args: Any, **kwargs: Any) -> None:
    original(self, *args, **kwargs)
    _known[id(self)] = self
