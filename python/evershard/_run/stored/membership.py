"""A process's place in the job of a run, and the notes that identify and describe the run."""

from __future__ import annotations

import contextlib
import hashlib
import os
import secrets
from collections.abc import Collection, Iterator
from typing import Any

from evershard import _fence, _seat
from evershard._evershard import Fence
from evershard._local_state.table import Note, StateTable
from evershard._run.stored import attempt, description, opened, ownership, saved, slurm_tasks
from evershard._run.stored.late_writes import LateFences
from evershard.errors import EvershardError, Fenced, PartialPush, SessionExpired, UnknownTable
from evershard.job import (
    Job,
    Worker,
    fenced_writes,
    lease_of,
    require_current,
    set_lease_rule,
    silence_seconds,
    step_of,
)
from evershard.launch import from_environment

#: This many digests fit into a note that is written atomically.
_LAUNCH_IDS_MAX = 400


def _digest(launch_id: str) -> str:
    return hashlib.blake2b(launch_id.encode(), digest_size=10).hexdigest()


class Membership:
    """Joining fences the rank's current worker, so it waits until the script trains, unless the rank is unused."""

    def __init__(self, job: Job, rank: int, launch_id: str | None, stage: str | None, replaces_lease: bool):
        set_lease_rule(job, "replace" if replaces_lease else "keep")
        self._definition, self.rank, self.size = job, rank, job.workers
        self.cluster, self.name = job.cluster, job.name
        self.stage = stage
        self.table = StateTable(self.cluster, self.name)
        self.worker: Worker | None = None
        #: That of the worker. Unlike the worker, any thread may use it.
        self.reporter: Any = None
        #: Identifies the worker, also after it has left.
        self._ticket = ""
        #: The job's workers before this start.
        self.found = saved.workers_of(self.cluster, self.name)
        self._launch = os.environ.get("SLURM_JOB_ID") or os.environ.get("TORCHELASTIC_RUN_ID")
        self.launch_id = launch_id and _digest(launch_id)
        routing = self.cluster.routing()
        self.cluster_id: str = routing["cluster_id"]
        self._late = LateFences(self.cluster, routing["cluster_version"])
        #: The number of the job in which the workers were `found`, once a write has needed it.
        self._found_job = 0
        self._is_closed = False
        #: The tables that this start has not made.
        self.tables_before = {table["name"] for table in routing["tables"]}
        self._key = (self.cluster_id, self.cluster.namespace, self.name)
        #: The last start of this run in this process.
        self.earlier = opened.last(self._key)
        # Read here, because ``fresh=True`` sets the note aside.
        identity = self.table.read(Note.IDENTITY) if self.found else {}
        self._launch_ids: list[str] = identity.get("launch_ids", [])
        seat = _seat.current()
        # A run from before cluster version 15 has one id for all commands of a submission, and keeps it.
        if seat is not None and launch_id == seat.launch_id and self.launch_id not in self._launch_ids:
            self.launch_id = _digest(seat.launch_id + seat.command)
        #: Whether Slurm has requeued the job that started the run last.
        self.is_requeued = os.environ.get("SLURM_RESTART_COUNT", "0") != "0" and identity.get("launch") == self._launch
        #: Whether the run has replaced one that its script had opened before, as in a cross-validation.
        self.is_repetition: bool = identity.get("is_repetition", False)
        #: On the first rank: whether this start has discarded a run that had trained.
        self.has_set_aside = False
        #: Whether this rank has restarted without the others, which had finished.
        self.is_alone = False
        self.silence_seconds = silence_seconds(job)
        stored = [one["lease"] for one in self.cluster._connection().jobs(self.name) if one["name"] == self.name]
        #: In seconds. It is certain once the rank has joined.
        self.lease: float = lease_of(job) if replaces_lease or not stored else stored[0]
        attempt.tell_parent(lease=self.lease)
        self._is_slurm_task = False

    def note_meeting(self, is_alone: bool) -> None:
        """The job may have changed during the wait for the other ranks."""
        self.is_alone, self.found = is_alone, saved.workers_of(self.cluster, self.name)
        self._found_job = 0

    def require_only_task(self) -> None:
        """For a process that nothing has given a rank."""
        self._is_slurm_task = slurm_tasks.is_unranked_task()
        if self._is_slurm_task:
            slurm_tasks.require_only_task(self.table, self.name, lambda: saved.workers_of(self.cluster, self.name))

    def close(self) -> None:
        """Follows the end of the worker."""
        self._is_closed = True
        self._late.release()
        if self._is_slurm_task:
            slurm_tasks.release(self.table)

    @contextlib.contextmanager
    def closing_on_error(self) -> Iterator[None]:
        try:
            yield
        except Exception:
            self.close()
            raise

    @property
    def has_trained(self) -> bool:
        return any(worker["clock"] for worker in self.found)

    @property
    def had_finished(self) -> bool:
        return all(worker["state"] == "done" for worker in self.found[self.rank :][:1] or self.found)

    @property
    def is_rank_unused(self) -> bool:
        has_size = len(self.found) == self._definition.workers
        return not self.found or (has_size and not self.found[self.rank]["epoch"] and not self.has_trained)

    def is_own_restart(self) -> bool:
        """Whether the launcher has restarted this script, and the job is that of its earlier attempt."""
        if self.launch_id:
            return self.launch_id in self._launch_ids
        is_restart = from_environment().restart_count > 0 if attempt.current is None else attempt.current.is_restart
        has_restarted = is_restart or os.environ.get("SLURM_RESTART_COUNT", "0") != "0"
        if not (has_restarted and self.found):
            return False
        return bool(self.table.read(Note.IDENTITY).get("launch", self._launch) == self._launch)

    def had_finished_before_launch(self) -> bool:
        """Whether the run had finished, and no attempt of this launch has trained it."""
        if not self.had_finished:
            return False
        return not self.is_own_restart() or self.table.read(Note.IDENTITY).get("found_finished") == self._found_clock

    @property
    def _found_clock(self) -> int:
        return int(self.found[0]["clock"]) if self.found else 0

    def join(self) -> Worker:
        if self.worker is None:
            attempt.require_no_rewind(self.cluster, self.name)
            self.worker = self._definition.worker(self.rank)
            self._late.release()
            opened.record(self._key, self.worker, self.stage)
            self._ticket = step_of(self.worker).fence.ticket
            self.reporter = step_of(self.worker).handle.reporter()
            self.lease = lease_of(self._definition)
            self.silence_seconds = silence_seconds(self._definition)
            attempt.tell_parent(lease=self.lease, worker=[self.name, self.rank, self.worker.epoch])
            attempt.note_restore(is_under_way=False)
        return self.worker

    @property
    def joins_to_write(self) -> bool:
        """A spare may replace a rank with a seat while that still runs, and only a worker's writes can be fenced."""
        return _seat.current() is not None

    def writing(self) -> contextlib.AbstractContextManager[None]:
        """The block's writes to rows end when another start takes the rank."""
        if self.worker is None:
            fence = self._fence_before_join()
        else:
            step = step_of(self.worker)
            fence = self._late.after(self._ticket) if step.has_left or step.is_abandoned else None
        return fenced_writes(self.worker) if fence is None else _fence.behind(self.cluster, fence)

    def cover(self, tables: Collection[str]) -> None:
        """Fences the script's own writes to these tables until the rank joins. Then the connection does."""
        _fence.cover(self.cluster, tables, self._fence_until_join)

    def _fence_until_join(self) -> Fence | None:
        return None if self.worker is not None or self._is_closed else self._fence_before_join()

    def _fence_before_join(self) -> Fence | None:
        if self.rank >= len(self.found):
            return None
        self._found_job = self._found_job or self.cluster._connection().job_number(self.name)
        return self._late.after(f"{self._found_job}:{self.rank}:{self.found[self.rank]['epoch']}")

    def require_last_start(self) -> None:
        """Precedes a load into a run that this process has closed, so that a refused one changes no layer either."""
        workers = saved.workers_of(self.cluster, self.name)
        if self.worker is None or not workers:
            return
        job = self.cluster._connection().job_number(self.name)
        tickets = [f"{job}:{one['rank']}:{one['epoch']}" for one in workers]
        if self._ticket not in tickets:
            raise Fenced(
                f"run {self.name!r} was started again or restored after this start had ended, so these weights would "
                "replace later ones: load them inside the with block of the run's last start"
            )

    def join_restored(self) -> Worker:
        """Follows a restore of the job, which has fenced the worker and brought back an older list of launches."""
        step_of(self.join()).abandon()
        self.worker, self.found = None, saved.workers_of(self.cluster, self.name)
        self._found_job = 0
        self.identify(is_new=False)
        return self.join()

    def raise_if_restored(self, error: BaseException) -> None:
        """A restore replaces the tables, so a lookup can fail before the worker learns that it is fenced."""
        if self.worker is None or not isinstance(error, (Fenced, PartialPush, SessionExpired, UnknownTable)):
            return
        try:
            # The run's own connection would raise the error of a failed step again.
            with self.cluster._another() as cluster:
                own = saved.workers_of(cluster, self.name)[self.rank :][:1]
            if own and own[0]["state"] == "absent":
                step_of(self.worker).handle.local_states().get(0)
        except EvershardError as reason:
            if isinstance(reason, Fenced) and str(reason) != str(error):
                raise reason from error

    def identify(self, is_new: bool) -> None:
        """Records the launch, and ends `note_beginning`. A new job's state table may be left from an earlier one."""
        if self._is_slurm_task:
            # ``fresh=True`` has dropped the note.
            slurm_tasks.record(self.table, self.join().epoch)
        if not self.rank:
            known = self.table.read(Note.IDENTITY)
            for note in (Note.LOADS, Note.INDEX, Note.NEXT, Note.DESCRIPTION) if is_new and known else ():
                self._write_note(note, {})
            identity = {"id": secrets.token_hex(8) if is_new or not known else known["id"], "launch": self._launch}
            if ids := list(filter(None, dict.fromkeys([*self._launch_ids, self.launch_id]))):
                identity["launch_ids"] = ids[-_LAUNCH_IDS_MAX:]
            # Otherwise the launcher's next attempt would pass where this one is refused.
            if self.has_trained and self.had_finished_before_launch():
                identity["found_finished"] = self._found_clock
            if self.is_repetition:
                identity["is_repetition"] = True
            if identity != known:
                self._write_note(Note.IDENTITY, identity)

    def note_beginning(self, tables: Collection[str] | None) -> None:
        """Records that this start has made the run and its `tables`, and that nothing has saved them. None ends it."""
        identity = self.table.read(Note.IDENTITY)
        identity["beginning"] = None if tables is None else self._digest(tables)
        self._write_note(Note.IDENTITY, identity)

    def is_beginning(self, tables: Collection[str]) -> bool:
        """Whether that record holds. A restore gives the job or a table another number."""
        return bool(self.table.read(Note.IDENTITY).get("beginning") == self._digest(tables))

    def _digest(self, tables: Collection[str]) -> str:
        numbers = sorted(table["number"] for table in self.cluster.routing()["tables"] if table["name"] in tables)
        text = repr([self.cluster_id, self.cluster._connection().job_number(self.name), *numbers])
        return hashlib.blake2b(text.encode(), digest_size=10).hexdigest()

    def describe(self, fields: dict[str, Any]) -> None:
        if not self.rank:
            known = self.table.read(Note.DESCRIPTION)
            if (updated := self._updated(known, fields)) != known:
                self._write_note(Note.DESCRIPTION, updated)

    def describe_next(self, fields: dict[str, Any], drafts: Collection[str]) -> None:
        """As `describe`, but the fields hold only once the next tick has succeeded. `settle` follows that."""
        updated = self._updated(self.table.read(Note.DESCRIPTION), fields)
        self._write_note(Note.NEXT, {"clock": self.join().clock + 1, "drafts": [*drafts], "description": updated})

    def settle(self) -> None:
        """Follows a join. Completes a committed change of the model, and removes what any other has left."""
        following = {} if self.rank else self.table.read(Note.NEXT)
        if not following:
            return
        require_current(self.join())
        with self.writing():
            self.table.write(Note.DESCRIPTION, description.stored(self.cluster, self.name))
            for draft in {*following.get("drafts", ())} & {*self.cluster.tables()}:
                self.cluster.drop_table(draft)
            self.table.write(Note.NEXT, {})

    def _write_note(self, note: Note, fields: dict[str, Any]) -> None:
        with self.writing():
            self.table.write(note, fields)

    def _updated(self, known: dict[str, Any], fields: dict[str, Any]) -> dict[str, Any]:
        if "tables" not in fields:
            return {**known, **fields}
        # Release 0.4.0 stored no description, so its runs may have trained any table.
        earlier = known.get("tables", fields["tables"] if self.has_trained else ())
        listed = ownership.read_only(self.name, fields["tables"], earlier, known.get("read_only", ()))
        return {**known, **fields, "read_only": listed}
