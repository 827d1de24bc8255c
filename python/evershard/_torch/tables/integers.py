"""PyTorch takes NumPy and tensor integers for sizes and indices, and keeps them as they are."""

from __future__ import annotations

import operator
from typing import Any


def plain_integer(value: Any) -> Any:
    """A Python ``int`` for any kind of integer, which JSON and NumPy can use. Other values, such as None, stay."""
    try:
        return operator.index(value)
    except TypeError:
        return value
