"""The directory on shared storage that identifies a cluster from one job to the next::

    slurm.json     the `Record`
    slurm.lock     locked by the job that uses the directory, and has its id
    start-N/       the latest start's claim: see claim.py
    server-N*/     the data of server N, unless that is on local disks. The record has the current name
    server-N.log
    checkpoints/   with local disks, those of the whole cluster
    text.key       what runs propose as the key for their text, so that it outlasts a restore into a new cluster
    states/        local state that ranks could not upload
    jobs/          for each Slurm job, what decides about its requeues
    certs-*/, env  the current start's certificates and tokens, and a client's variables

The directory may also be the data directory of a single server, as the example of release 0.7.0 left it.
"""

from __future__ import annotations

import dataclasses
import json
import os
import re
import secrets
import stat
from pathlib import Path

from evershard._tools.slurm import files, say, takeover
from evershard._tools.slurm.claim import LOCK, Claim
from evershard._tools.slurm.job import SlurmJob, state_of
from evershard.errors import Conflict, Corrupt, InvalidArgument

_RECORD = "slurm.json"
#: A server has this file in its data directory.
_IDENTITY = "identity"
_REPLICAS = 3
_FOLDER = re.compile(r"server-[1-3](\.[0-9a-f]+)?")
#: Ends the name of the folder into which a takeover moves a server's data.
_ASIDE = ".aside"
#: Release 0.8.0 stored only the fields before this one.
_FIRST_OPTIONAL = "folders"


@dataclasses.dataclass
class Record:
    servers: int
    is_local: bool
    #: Whether the directory itself has the data of the only server.
    is_flat: bool
    #: The index of the array task that has created it.
    task: str | None
    #: Set before the first command runs. With local disks, each start has a new cluster, and this is the latest.
    cluster_id: str | None = None
    #: With local disks: the checkpoint that has all that was trained, or None once a command may have trained more.
    final: str | None = None
    #: With local disks: whether a command may have run.
    has_started: bool = False
    #: With local disks: whether there was ever a complete checkpoint, as far as a start or stop has seen.
    has_checkpoint: bool = False
    #: By server, the name of its data's folder. Empty while they have their first names.
    folders: list[str] = dataclasses.field(default_factory=list)
    #: Whether every server of the last start is known to have ended.
    is_stopped: bool = False
    #: With local disks: the last cluster in which a command has run, and the checkpoint that it began with.
    trained_in: str | None = None
    restored: str | None = None
    #: With local disks: whether a run was rewound, and no checkpoint has followed yet.
    has_unsaved_rewind: bool = False


class Directory:
    """Creating one takes it for this start, until the ``with`` block ends or a later start takes it."""

    def __init__(self, path: Path, job: SlurmJob, is_local: bool):
        self.path = path.absolute()
        self.path.mkdir(mode=0o700, parents=True, exist_ok=True)
        names = set(os.listdir(self.path)) - {"lost+found"}
        if names and not names & {_RECORD, LOCK, _IDENTITY}:
            raise InvalidArgument(f"{self.path} has other files, such as {min(names)!r}: pass a new or empty --dir")
        self.path.chmod(stat.S_IMODE(self.path.stat().st_mode) & ~0o077)
        self.claim = Claim(self.path, job.start, state_of)
        try:
            self.record = self._read() or self._create(job, is_local)
            self._check(job, is_local)
        except BaseException:
            self.claim.release()
            raise

    def __enter__(self) -> Directory:
        return self

    def __exit__(self, *_: object) -> None:
        self.claim.release()

    @property
    def recovery_points(self) -> Path:
        """The servers' ``checkpoint_target``."""
        return self.path / "recovery-points"

    @property
    def text_key(self) -> Path:
        return self.path / "text.key"

    def data_of(self, server: int) -> Path:
        return self.path if self.record.is_flat else self.path / self._names()[server - 1]

    def save(self) -> None:
        self.claim.publish(_RECORD, json.dumps(dataclasses.asdict(self.record), indent=2))

    def prepare_data(self) -> None:
        """Precedes the start of the servers."""
        record = self.record
        if not record.is_stopped and not record.is_local:
            self._take_over()
        if files.is_gone(self.text_key):
            self.claim.publish(self.text_key.name, secrets.token_hex(32))
        record.is_stopped = False
        self.save()
        if record.is_local:
            # Only the cluster that has made them knows them.
            self.claim.discard(self.recovery_points)
        for path in list(self.path.iterdir()):
            is_data = _FOLDER.fullmatch(path.name.removesuffix(_ASIDE)) is not None
            if path.name.startswith("certs-") or (is_data and path.name not in self._names()):
                self.claim.discard(path)

    def replace_data(self, server: int) -> None:
        """Gives a server an empty folder, for the others to fill."""
        if not self.record.is_local:
            old = self.data_of(server)
            self.record.folders = self._names()
            self.record.folders[server - 1] = _new_name(server)
            self.save()
            self.claim.discard(old)

    def _names(self) -> list[str]:
        return self.record.folders or [f"server-{one}" for one in range(1, self.record.servers + 1)]

    def _aside_of(self, server: int) -> Path:
        return self.path / f"{self._names()[server - 1]}{_ASIDE}"

    def _take_over(self) -> None:
        servers = range(1, self.record.servers + 1)
        for server in servers:
            self.claim.require()
            takeover.set_aside(self.data_of(server), self._aside_of(server))
        names = [_new_name(server) for server in servers]
        takeover.duplicate({self._aside_of(server): self.path / names[server - 1] for server in servers})
        files.sync(self.path)
        self.record.folders = names
        self.record.is_flat = False

    def _read(self) -> Record | None:
        path = self.path / _RECORD
        try:
            found = json.loads(path.read_bytes())
            names = [field.name for field in dataclasses.fields(Record)]
            required = names[: names.index(_FIRST_OPTIONAL)]
            record = Record(**{name: found[name] for name in names if name in required or name in found})
            if type(record.servers) is not int or record.servers not in (1, _REPLICAS):
                raise ValueError(f"it names {record.servers!r} servers")
            if len(record.folders) not in (0, record.servers) or not all(map(_FOLDER.fullmatch, record.folders)):
                raise ValueError(f"it names the folders {record.folders!r}")
            return record
        except FileNotFoundError:
            if any(map(_FOLDER.fullmatch, os.listdir(self.path))) or (self.path / "checkpoints").exists():
                raise Corrupt(f"{self.path} has data, but has lost {_RECORD}: put that file back") from None
            return None
        except (ValueError, TypeError, KeyError, RecursionError) as error:
            raise Corrupt(f"cannot read {path} ({error!r}): put an intact copy back") from None

    def _create(self, job: SlurmJob, is_local: bool) -> Record:
        is_flat = (self.path / _IDENTITY).exists()
        servers = _REPLICAS if len(job.nodes) >= _REPLICAS and not is_flat else 1
        self.record = Record(servers, is_local and not is_flat, is_flat, job.task, is_stopped=True)
        self.save()
        return self.record

    def _check(self, job: SlurmJob, is_local: bool) -> None:
        record = self.record
        if record.is_local != is_local:
            how = "with" if record.is_local else "without"
            raise Conflict(f"{self.path} was created {how} --local-disk: continue {how} it, or pass another --dir")
        if record.task and job.task and record.task != job.task:
            raise Conflict(
                f"{self.path} belongs to array task {record.task}, and this is task {job.task}: put "
                "$SLURM_ARRAY_TASK_ID into --dir"
            )
        if record.cluster_id and not is_local:
            lost = [one for one in range(1, record.servers + 1) if not self._has_data(one)]
            if 2 * len(lost) > record.servers:
                raise Corrupt(
                    f"{self.path} has lost the data of the servers {lost}: put it back, or pass another --dir and "
                    "restore a checkpoint"
                )
        is_old = record.cluster_id or record.is_flat
        say(f"continues the cluster in {self.path}" if is_old else f"creates a cluster in {self.path}")

    def _has_data(self, server: int) -> bool:
        return any((folder / _IDENTITY).exists() for folder in (self.data_of(server), self._aside_of(server)))


def _new_name(server: int) -> str:
    return f"server-{server}.{secrets.token_hex(4)}"
