"""Makes a run of a checkpoint readable: its layers on a temporary server, and its rows from the files.

A server would log and apply each row with its optimizer state, and would hide or evict those that have expired.
"""

from __future__ import annotations

import contextlib
import secrets
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from evershard import ctl
from evershard._local_state.table import Note, StateTable, Stored
from evershard._run.stored import description
from evershard._torch.tables import KeyedRows, checkpoint_rows
from evershard.cluster import Cluster, connect
from evershard.errors import EvershardError, InvalidArgument, LocalStateLost, UnknownJob
from evershard.local import local
from evershard.table import Table

_WHOLE_CLUSTER = "*"
_REMEDY = "This process needs access to it, and free space for those rows in TMPDIR"


class _Found(NamedTuple):
    """What a checkpoint has of one namespace, by the names in that namespace."""

    #: The namespace that the checkpoint belongs to.
    source: str
    #: The name of each table in the checkpoint.
    tables: dict[str, str]
    definitions: dict[str, checkpoint_rows.Definition]
    #: The step and the first worker's clock, by job.
    clocks: dict[str, list[int]]
    incomplete: list[str]


class Checkpointed:
    """A run's checkpoint. At first, `cluster` has only the table of the run's local state."""

    def __init__(self, cluster: Cluster, url: str, checkpoint: str, found: _Found, name: str):
        self.cluster = cluster
        #: That of the run's job, or 0 if the checkpoint has none.
        self.clock = found.clocks.get(name, [0])[-1]
        self._place = checkpoint_rows.Place(url, found.source, checkpoint)
        self._names = found.tables
        self._definitions = found.definitions

    def restore(self, tables: Iterable[str]) -> None:
        """Adds tables or dense tensors to `cluster`."""
        # A restore that names no table would be a full one.
        if names := sorted(set(tables)):
            url, source, checkpoint = self._place
            self.cluster.restore(url, checkpoint, tables=names, from_namespace=source)

    def empty_table(self, table: str) -> Table:
        """Adds it to `cluster` without its rows, to compute initial values."""
        return checkpoint_rows.empty_table(self.cluster, table, self._definitions[table])

    @contextlib.contextmanager
    def exporting(self, tables: Iterable[str]) -> Iterator[dict[str, KeyedRows]]:
        """The rows of each table, in files that last until the block ends."""
        sources = {table: (self._place, self._names.get(table, table)) for table in tables}
        with checkpoint_rows.exporting(sources.values(), _REMEDY) as found:
            yield {table: found[source] for table, source in sources.items()}


@contextlib.contextmanager
def serving(url: str, checkpoint: str, namespace: str, name: str) -> Iterator[Checkpointed]:
    """It restores only tables, because a restored job would run its schedule, and so prune the checkpoints."""
    with contextlib.ExitStack() as stack:
        # Under check_resume, the connection goes to the cluster that the script trains on.
        own = f"load-{secrets.token_hex(8)}"
        scratch: Cluster = stack.enter_context(local(nodes=1, shards=1, durability="memory", namespace=own))
        found = _find(scratch, url, checkpoint, namespace)
        where = f"checkpoint {checkpoint!r} at {url}"
        if found.source != namespace:
            # A checkpoint of the whole cluster gives each namespace its own tables.
            scratch = stack.enter_context(connect(scratch.endpoints, namespace=namespace))
            if scratch.tables():
                raise InvalidArgument(f"{where} is of the whole cluster, which cannot be loaded under check_resume")
        state = StateTable(scratch, name)
        if state.name not in found.tables:
            raise UnknownJob(f"{where} has no run {name!r} in namespace {namespace!r}: check the name and namespace=")
        opened = Checkpointed(scratch, url, checkpoint, found, name)
        opened.restore([state.name])
        if not description.stored(scratch, name).get("tables"):
            raise InvalidArgument(
                f"job {name!r} in {where} was not trained by Run of release 0.5.0 or later: restore the checkpoint "
                "into es.local(), and read it there"
            )
        clocks = found.clocks.get(name)
        if clocks and name not in found.incomplete:
            _settle_index(state, clocks[-1])
        if name in found.incomplete or (clocks and state.read(Note.INDEX).get("clock") not in clocks):
            raise LocalStateLost(f"run {name!r} is incomplete in {where}, which lacks its layers: load another one")
        yield opened


def _settle_index(state: StateTable, clock: int) -> None:
    """A run with resident rows lists a state before its commit, so only the job's clock shows which one is current."""
    index = state.read(Note.INDEX)
    states = [Stored(*one) for one in index.get("stored", ())]
    if any(one.clock > index["clock"] for one in states) and clock in (index["clock"], *(one.clock for one in states)):
        state.write(Note.INDEX, {"clock": clock, "stored": [one for one in states if one.clock <= clock]})


def _find(scratch: Cluster, url: str, checkpoint: str, namespace: str) -> _Found:
    """The namespace's checkpoint of this name. Only if there is none, that of the whole cluster."""
    try:
        return _read(scratch, url, checkpoint, namespace, "")
    except EvershardError:
        if _is_listed(scratch, url, checkpoint, namespace) or not _is_listed(scratch, url, checkpoint, _WHOLE_CLUSTER):
            raise
    return _read(scratch, url, checkpoint, _WHOLE_CLUSTER, "" if namespace == "default" else f"{namespace}/")


def _is_listed(scratch: Cluster, url: str, checkpoint: str, namespace: str) -> bool:
    try:
        listed = ctl.run(scratch, "checkpoint", "list", f"--from={url}", namespace=namespace)["checkpoints"]
    except EvershardError:
        return False
    return any(one["name"] == checkpoint for one in listed)


def _read(scratch: Cluster, url: str, checkpoint: str, source: str, prefix: str) -> _Found:
    def within(stored: str) -> str:
        shown = stored.removeprefix(" ")
        return shown.removeprefix(prefix) if shown.startswith(prefix) else ""

    shown = ctl.run(scratch, "checkpoint", "show", f"--from={url}", "--", checkpoint, namespace=source)
    return _Found(
        source=source,
        tables={within(table["name"]): table["name"] for table in shown["tables"]},
        definitions={within(table["name"]): table["definition"] for table in shown["tables"]},
        clocks={within(job["name"]): [job["step"], *job["clocks"][:1]] for job in shown["jobs"]},
        incomplete=[within(job) for job in shown.get("incomplete", ())],
    )
