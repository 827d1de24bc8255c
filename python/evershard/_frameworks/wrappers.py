"""Connects the wrappers of other libraries to the core, which does not import them."""

from __future__ import annotations

from evershard._frameworks.lightning import rate_monitor
from evershard._frameworks.transformers import hugging_face
from evershard._torch.compat import patches


def install() -> None:
    """Each library is wrapped only once the script has imported it, and needs the wrappers."""
    hugging_face.install()
    patches.of_frameworks.extend([hugging_face.watch, rate_monitor.watch])
