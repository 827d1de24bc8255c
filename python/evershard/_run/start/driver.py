"""The interface between a `Run` and a framework's trainer that owns its loops."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple, Protocol

from torch import nn

from evershard._run.loop.loops import Started
from evershard._run.stored.differences import Differences
from evershard._run.values.keeping import Values
from evershard._run.values.search import Scope
from evershard._run.weights.weights import Weights
from evershard._torch.optim import Optimizer


class Controls(NamedTuple):
    """What a driver may use besides the public methods of its run."""

    #: Loads the run's state before its first loop. Later calls load nothing.
    load: Callable[[], Started]
    weights: Weights
    differences: Differences
    #: Prints a predicate of the run, on one rank.
    say: Callable[[str], None]
    #: After `load`: the script's values, and whether the stored state is of another number of ranks.
    values: Callable[[], Values]
    is_resized: Callable[[], bool]


class Driver(Protocol):
    """Commits manually. After a restart, it must repeat whatever it does between a commit and the next batch."""

    def assemble(self) -> tuple[nn.Module, Optimizer]:
        """Wraps the converted model and makes its optimizer, in place of ``ddp=`` and ``local=``."""

    def connect(self, controls: Controls) -> None:
        """Called once the run is constructed."""

    def watched(self) -> Scope:
        """What the search for the script's values covers of the trainer, as it is now."""
