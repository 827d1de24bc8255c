"""What a table, a tensor or a job needs from the cluster object that made it.

`Cluster` imports those classes, so they depend on this interface instead. Their public attribute ``cluster`` is the
full `Cluster`, and is typed ``Any`` so that a type checker accepts all of its methods.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Protocol

from evershard._evershard import Connection, PendingPush
from evershard._step.queue import Backlog
from evershard.catalog import Catalog
from evershard.definitions import Optimizer


class Owner(Protocol):
    _catalog: Catalog
    _deferred: Backlog

    def table(self, name: str) -> Any: ...

    def _connection(self) -> Connection: ...

    def _settled(self) -> Connection: ...

    def _unsettled(self) -> Connection: ...

    def _set_optimizer(self, table: Any, optimizer: Optimizer) -> None: ...

    def _set_rules(self, table: Any, admission: Any, eviction: Any) -> None: ...

    def _push_async(self, native: Connection, groups: list[Any]) -> PendingPush: ...

    def _groups(
        self, native: Connection, items: Sequence[tuple[Any, ...]], lr: float | None, in_job: bool = False
    ) -> list[Any]: ...
