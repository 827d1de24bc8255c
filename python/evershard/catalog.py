"""The definitions that one client has given to tables and tensors, and the checks that follow from them.

The native module does not report definitions, so a table that was only opened by name has no entry here.

A learning-rate scheduler in a job changes the rate in a table's definition. A restarted script still asks
for the original rate, so the table `SCHEDULED` has one row for each original definition that stays valid.
That row is keyed by the table's number. A fork renumbers all tables, so a second row is keyed by its name. It holds
the number of `SCHEDULED` itself, and counts only once that number has changed. It also counts for a table that was
restored without `SCHEDULED`, as by a rewind, if only the options of its rule differ.
"""

from __future__ import annotations

import collections
import contextlib
import dataclasses
import re
import warnings
from collections.abc import Callable, Iterator, Sequence
from typing import Any, ClassVar, NamedTuple, TypeVar

from evershard._trailing_rows import TrailingRows
from evershard.definitions import Admission, Eviction, UnsetSeed
from evershard.errors import Conflict, InvalidArgument, UnknownTable
from evershard.hashing import hash_ids

SCHEDULED = "evershard.scheduled"
T = TypeVar("T")


class CorrectedRate(float):
    """A learning rate that includes SparseAdam's bias correction."""


class Definition(NamedTuple):
    """The arguments of ``create_table`` or ``create_tensor``."""

    optimizer: Any = None
    initializer: Any = None
    #: The remaining arguments, starting with the dim or shape. Empty if only the optimizer is known.
    layout: tuple = ()


class Retunable(NamedTuple):
    """In place of an update rule: also opens a table whose rule has other options. The caller sets its own later."""

    rule: Any


class Origin(NamedTuple):
    """Of a table that a run has from another run."""

    #: The names from which its seed may derive.
    names: Sequence[str] = ()
    #: Whether it is of a fork. `SCHEDULED` then has no row for it.
    is_forked: bool = False


def rule_in(optimizer: Any) -> Any:
    return optimizer.rule if isinstance(optimizer, Retunable) else optimizer


_UNKNOWN = Definition()


class Catalog:
    """Definitions by table name."""

    #: Reads the notes of runs, which the client does not know. `evershard.torch` sets it.
    origin_of: ClassVar[Callable[[Any, str], Origin]] = staticmethod(lambda cluster, table: Origin())

    def __init__(self) -> None:
        self.definitions: dict[str, Definition] = {}
        #: Tables whose rate on the servers may differ from that in `definitions`.
        self.scheduled: set[str] = set()
        #: Those that `accept_options` has accepted, until their `Run` trains.
        self.retuned: set[str] = set()
        #: Tables that this client has dropped.
        self.dropped: set[str] = set()
        #: Tables whose rows this client has changed, or tried to. A `Run` takes out those that it watches.
        self.written: set[str] = set()
        #: By table: a count that grows when this client, or another rank for it, changes rows outside a step.
        self.changes: collections.Counter[str] = collections.Counter()
        #: By table: the rows that a `Run` has written, and that the servers lack.
        self.trailing_rows: dict[str, TrailingRows] = {}
        self._checkpoint_marks: list[Callable[[], dict[str, str]]] = []
        #: Each open run adds a context in which checkpoints are made.
        self.checkpoint_pauses: list[Callable[[], contextlib.AbstractContextManager[None]]] = []
        self._warned: set[str] = set()
        #: Tables by name that were just looked up together, because each is about to be refused for its rate.
        self.looked_up: dict[str, Any] = {}

    def get(self, name: str) -> Definition:
        """The table's definition; an empty one if it is unknown."""
        return self.definitions.get(name, _UNKNOWN)

    def add(self, name: str, definition: Definition) -> None:
        """Records a definition that the servers accepted."""
        self.definitions[name] = definition

    def set_optimizer(self, name: str, optimizer: Any) -> None:
        """Records that the user replaced the table's optimizer."""
        self.definitions[name] = self.get(name)._replace(optimizer=optimizer)
        self.scheduled.discard(name)

    def set_rules(self, table: Any, admission: Any, eviction: Any) -> None:
        """Records that the user replaced the table's rules. `None` leaves one as it is."""
        known = self.get(table.name)
        if not known.layout:
            return
        layout = (*known.layout[:2], admission or known.layout[2], eviction or known.layout[3], *known.layout[4:])
        self.definitions[table.name] = known._replace(layout=layout)
        if table.name in self.scheduled:
            # The rows that release 0.2.0 wrote are valid only with the old rules.
            self.scheduled.discard(table.name)
            self.mark_scheduled([table])

    def forget(self, name: str) -> None:
        """Records that the table was dropped."""
        self.definitions.pop(name, None)
        self.dropped.add(name)
        self.scheduled.discard(name)

    def rename(self, draft: str, name: str) -> None:
        """Records that a draft takes the place of a table. It has exactly its definition."""
        self.definitions[name] = self.definitions[draft]
        self.scheduled.discard(name)
        self.retuned.discard(name)

    def mark_scheduled(self, tables: Sequence[Any]) -> None:
        """Keeps the current definitions valid for later clients. Call it before changing the rates."""
        new = [table for table in tables if table.name not in self.scheduled]
        if new:
            ids = sorted({key for table in new for key in _fingerprints(table, self.get(table.name))})
            records = new[0].cluster.create_table(SCHEDULED, 1)
            records.assign(ids, [[float(records.number)]] * len(ids))
            self.scheduled.update(table.name for table in new)

    def accept_scheduled(self, cluster: Any, conflict: Exception, name: str, definition: Definition) -> bool:
        """Whether the existing table had this definition before a scheduler changed its rate."""
        # A record may be of a table that a run has since rewritten, or taken back to before that.
        if not _names_only_options(conflict):
            return False
        if not (self._was_marked(cluster, name, definition) or Catalog.origin_of(cluster, name).is_forked):
            return False
        self.scheduled.add(name)
        return True

    def table(self, cluster: Any, name: str) -> Any:
        """As ``cluster.table``, which fetches the descriptions of all tables each time."""
        return self.looked_up.get(name) or cluster.table(name)

    def _was_marked(self, cluster: Any, name: str, definition: Definition) -> bool:
        try:
            records = self.table(cluster, SCHEDULED)
        except UnknownTable:
            return False
        table = cluster.tensor(name) if isinstance(definition.layout[0], list) else self.table(cluster, name)
        rows = records.pull(_fingerprints(table, definition)).reshape(-1, 2)
        # No table has the origin 0.
        is_restored = table._in(cluster, cluster._unsettled()).continues(0, False)
        invalid = (0,) if is_restored else (0, records.number)
        return not all(not by_number and by_name in invalid for by_number, by_name in rows)

    def accept_options(self, conflict: Exception, names: Sequence[str]) -> bool:
        """For a `Retunable` rule: whether the tables differ only in its options."""
        if not _names_only_options(conflict):
            return False
        self.retuned.update(names)
        return True

    @contextlib.contextmanager
    def marking_checkpoints(self, mark: Callable[[], dict[str, str]]) -> Iterator[None]:
        """Inside this block, checkpoints get the metadata by which the servers recognize one that a run repeats."""
        self._checkpoint_marks.append(mark)
        try:
            yield
        finally:
            self._checkpoint_marks.remove(mark)

    def checkpoint_mark(self) -> dict[str, str]:
        """That of the innermost `marking_checkpoints`."""
        return self._checkpoint_marks[-1]() if self._checkpoint_marks else {}

    def check_push_outside_job(self, table: Any, rate: float | None) -> None:
        """Raises if a push without a worker will not use the expected rate."""
        name, cluster = table.name, table.cluster
        if table._in(cluster, cluster._unsettled()).needs_steps and not isinstance(rate, CorrectedRate):
            raise InvalidArgument(
                f"table {name!r} uses SparseAdam, which needs a step count: push through a worker of cluster.job(), "
                "or open the table with its rule and use an evershard.torch.Optimizer"
            )
        if rate is not None:
            return
        if getattr(self.get(name).optimizer, "schedule", None) is not None:
            raise InvalidArgument(
                f"the schedule of table {name!r} never advances outside a job: push through a worker of "
                "cluster.job(), pass lr=, or use a PyTorch scheduler with evershard.torch.Optimizer"
            )
        if name in self.scheduled:
            raise InvalidArgument(
                f"table {name!r} has the learning rate that a scheduler set last: pass lr=, use "
                "evershard.torch.Optimizer, or reset the rate with set_optimizer()"
            )

    def warn_once(self, message: str, category: type[Warning], key: str = "") -> None:
        """Warns once per client and `key`, which defaults to the message."""
        if (key or message) not in self._warned:
            self._warned.add(key or message)
            warnings.warn(message, category, stacklevel=4)


def with_own_seed(cluster: Any, name: str, initializer: Any, create: Callable[[Any], T]) -> T:
    """Calls `create` with the seed that an initializer without one gets from the table's name.

    A table of release 0.9.0 or older, or one from another language's client, has the seed 0 instead. One of a forked
    run has that of its first name.
    """
    if not isinstance(getattr(initializer, "seed", None), UnsetSeed):
        return create(initializer)
    try:
        return create(dataclasses.replace(initializer, seed=_seed_of(name)))
    except Conflict as conflict:
        for former in Catalog.origin_of(cluster, name).names:
            with contextlib.suppress(Conflict):
                return create(dataclasses.replace(initializer, seed=_seed_of(former)))
        try:
            return create(dataclasses.replace(initializer, seed=0))
        except Conflict as other:
            raise (other if "initializer is " in str(conflict) else conflict) from None


def _seed_of(name: str) -> int:
    return int(hash_ids(name)) % (1 << 32)


def _names_only_options(conflict: Exception) -> bool:
    fields = re.findall(r"[:;] (\w+) is ([^;]*?), not ([^;]*)", str(conflict))
    return len(fields) == 1 and fields[0][0] == "optimizer" and _state_of(fields[0][1]) == _state_of(fields[0][2])


def _state_of(rule: str) -> tuple[str, bool, bool]:
    """What decides the state that a rule keeps in each row, from the servers' text of it."""
    return rule.partition("(")[0], re.search(r"momentum=(?!0,)", rule) is not None, "centered=true" in rule


def _fingerprints(table: Any, definition: Definition) -> list[int]:
    """By number and by name: without the rules, which `set_rules` may change, and as release 0.2.0 has them."""
    layout = tuple(None if isinstance(part, (Admission, Eviction)) else part for part in definition.layout)
    forms = (definition._replace(layout=layout), definition)
    return [int(hash_ids(repr((key, *form)))) for form in forms for key in (table.number, table.name)]
