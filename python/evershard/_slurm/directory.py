"""The directory on shared storage that identifies a cluster from one job to the next::

    slurm.json     the `Record`
    slurm.lock     locked by the job that uses the directory, and has its id
    server-N/      the data of server N, unless that is on local disks
    server-N.log
    checkpoints/   with local disks, those of the whole cluster
    certs-*/, env  the current start's certificates and tokens, and a client's variables

The directory may also be the data directory of a single server, as the example of release 0.7.0 left it.
"""

from __future__ import annotations

import dataclasses
import fcntl
import json
import os
import stat
import time
from pathlib import Path

from evershard._slurm import say
from evershard._slurm.job import SlurmJob, is_running
from evershard.errors import Conflict, Corrupt, InvalidArgument

_RECORD = "slurm.json"
_LOCK = "slurm.lock"
#: A server has this file in its data directory.
_IDENTITY = "identity"
_REPLICAS = 3
#: NFS frees the locks of a lost host after 90 s.
_LOCK_SECONDS = 180.0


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


class Directory:
    """Creating one takes it for this job, until the ``with`` block or the process ends."""

    def __init__(self, path: Path, job: SlurmJob, is_local: bool):
        self.path = path.absolute()
        self.path.mkdir(mode=0o700, parents=True, exist_ok=True)
        names = set(os.listdir(self.path)) - {"lost+found"}
        if names and not names & {_RECORD, _LOCK, _IDENTITY}:
            raise InvalidArgument(f"{self.path} has other files, such as {min(names)!r}: pass a new or empty --dir")
        self.path.chmod(stat.S_IMODE(self.path.stat().st_mode) & ~0o077)
        self._lock = os.open(self.path / _LOCK, os.O_RDWR | os.O_CREAT, 0o600)
        try:
            self._take(job.id)
            self.record = self._read() or self._create(job, is_local)
            self._check(job, is_local)
        except BaseException:
            os.close(self._lock)
            raise

    def __enter__(self) -> Directory:
        return self

    def __exit__(self, *_: object) -> None:
        os.close(self._lock)

    def data_of(self, server: int) -> Path:
        return self.path if self.record.is_flat else self.path / f"server-{server}"

    def save(self) -> None:
        """Writes the record, atomically and durably."""
        with open(self.path / f"{_RECORD}.new", "w") as file:
            json.dump(dataclasses.asdict(self.record), file, indent=2)
            file.flush()
            os.fsync(file.fileno())
        os.replace(file.name, self.path / _RECORD)
        descriptor = os.open(self.path, os.O_RDONLY)
        try:
            os.fsync(descriptor)
        finally:
            os.close(descriptor)

    def _take(self, job: str) -> None:
        deadline = time.monotonic() + _LOCK_SECONDS
        while not self._try_lock():
            holder = os.pread(self._lock, 64, 0).decode(errors="replace").strip()
            if time.monotonic() > deadline or (holder and holder != job and is_running(holder)):
                raise Conflict(
                    f"job {holder} is using {self.path}: wait for its end, or pass another --dir. In a job array, put "
                    "$SLURM_ARRAY_TASK_ID into the path"
                )
            time.sleep(2)
        os.ftruncate(self._lock, 0)
        os.pwrite(self._lock, job.encode(), 0)
        os.fsync(self._lock)

    def _try_lock(self) -> bool:
        try:
            fcntl.flock(self._lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return False
        except OSError as error:
            raise InvalidArgument(f"cannot lock a file in {self.path} ({error}): use another file system") from None
        return True

    def _read(self) -> Record | None:
        path = self.path / _RECORD
        try:
            found = json.loads(path.read_bytes())
            record = Record(**{field.name: found[field.name] for field in dataclasses.fields(Record)})
            if record.servers not in (1, _REPLICAS):
                raise ValueError(f"it names {record.servers!r} servers")
            return record
        except FileNotFoundError:
            if (self.path / "server-1").exists() or (self.path / "checkpoints").exists():
                raise Corrupt(f"{self.path} has data, but has lost {_RECORD}: put that file back") from None
            return None
        except (ValueError, TypeError, KeyError, RecursionError) as error:
            raise Corrupt(f"cannot read {path} ({error!r}): put an intact copy back") from None

    def _create(self, job: SlurmJob, is_local: bool) -> Record:
        is_flat = (self.path / _IDENTITY).exists()
        servers = _REPLICAS if len(job.nodes) >= _REPLICAS and not is_flat else 1
        self.record = Record(servers, is_local and not is_flat, is_flat, job.task)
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
            lost = [one for one in range(1, record.servers + 1) if not (self.data_of(one) / _IDENTITY).exists()]
            if 2 * len(lost) > record.servers:
                raise Corrupt(
                    f"{self.path} has lost the data of the servers {lost}: put it back, or pass another --dir and "
                    "restore a checkpoint"
                )
        is_old = record.cluster_id or record.is_flat
        say(f"continues the cluster in {self.path}" if is_old else f"creates a cluster in {self.path}")
