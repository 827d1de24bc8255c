"""The entry point of ``torchrun --rdzv-backend evershard``.

Every torchrun on the machine imports this, whatever its backend. So it is outside the package, and imports nothing
until the backend is chosen.
"""

from __future__ import annotations

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable

    from torch.distributed.elastic.rendezvous import RendezvousHandler, RendezvousParameters


def handler_factory() -> Callable[[RendezvousParameters], RendezvousHandler]:
    return _create_handler


def _create_handler(parameters: RendezvousParameters) -> RendezvousHandler:
    from evershard._launch.launcher.handler import Handler

    return Handler(parameters)
