"""Three servers with TLS, a bucket, and two trainer hosts with a spare, which have only a `train` token."""

from __future__ import annotations

import contextlib
import json
import os
import pathlib
import secrets
import shutil
from typing import Any, NamedTuple

from support import BIN, ROOT, run, wait_for

import evershard as es

from . import images
from .engine import Host, Network

SERVERS = ["server-1", "server-2", "server-3"]
ENDPOINTS = ",".join(f"https://{name}:7400" for name in SERVERS)
TARGET = "s3://drill/checkpoints"
TORCHRUN = ["--nnodes=2", "--nproc-per-node=1", "--max-restarts=100"]
TORCHRUN += ["--rdzv-backend=evershard", f"--rdzv-endpoint={ENDPOINTS}", "--rdzv-id=drill", "--rdzv-conf=launch=1"]
#: A trainer that has failed this often before the job's first step is not expected to start.
FAILED_STARTS_MAX = 2


class CannotStart(Exception):
    """The trainers keep failing before the first step. The message has their last output."""


class Step(NamedTuple):
    """A step as rank 0 has reported it when the next one ended. With resident rows, its commit may come later."""

    number: int
    began: float
    ended: float


def variables(**values: object) -> list[str]:
    return [f"--env={name}={value}" for name, value in values.items()]


class Deployment:
    def __init__(self, cleanup: contextlib.ExitStack, home: pathlib.Path, *job_flags: str) -> None:
        #: The job's reports and the drill's requests, as job.py describes them. It holds no training state.
        self.mailbox = home / "mailbox"
        self.mailbox.mkdir(parents=True)
        (self.mailbox / "steps").touch()
        (self.mailbox / "starts").touch()
        self._home, secret = home, secrets.token_hex()
        run(BIN / "evershardctl", "certs", "init", "--dir", home / "certs", *(f"--node={name}" for name in SERVERS))
        user = {"name": "drill", "credentials": [{"accessKey": "drill", "secretKey": secret}], "actions": ["Admin"]}
        (home / "s3.json").write_text(json.dumps({"identities": [user]}))
        shutil.copytree(pathlib.Path(es.__file__).parent, home / "job/evershard")
        shutil.copytree(ROOT / "python/evershard_checkout.dist-info", home / "job/evershard_checkout.dist-info")
        shutil.copy(ROOT / "python/_evershard_torchrun.py", home / "job")
        cleanup.callback(shutil.rmtree, home / "job")
        shutil.copy(pathlib.Path(__file__).with_name("job.py"), home / "job")
        run(f"{os.environ['DRILL_PYTORCH']}/bin/python", "-m", "compileall", "-q", home / "job")
        run("chown", "-R", "10001:10001", home)

        self._network = Network(cleanup, home)
        self.bucket = self._start_bucket()
        self.servers = [self._start_server(name, secret) for name in SERVERS]
        self.wait_healthy()
        self.trainers = [self._start_trainer(number, job_flags) for number in (1, 2, 3)]

    def steps(self) -> list[Step]:
        return [Step(*json.loads(line)) for line in (self.mailbox / "steps").read_text().split("\n")[:-1]]

    def has_started(self) -> bool:
        """Whether the job has taken a step.

        Raises:
            CannotStart: it has not, and torchrun or Docker keeps restarting a trainer.
        """
        if self.steps():
            return True
        starts = (self.mailbox / "starts").read_text().split()
        for host in self.trainers:
            failures = max(starts.count(host.name) - 1, int(host.inspect("RestartCount")))
            if failures >= FAILED_STARTS_MAX:
                outputs = [f"--- {trainer.name}\n{trainer.last_output(40)}" for trainer in self.trainers]
                raise CannotStart("\n".join([*outputs, f"{host.name} failed {failures} times before the first step"]))
        return False

    def committed_step(self) -> int:
        """0 while the cluster does not answer."""
        return int(self.ask("run", "show", "drill").get("step") or 0)

    def leader(self) -> Host:
        """The server that leads the meta group."""
        node = wait_for("a meta leader", lambda: self.ask("status", "--no-digest")["cluster"]["meta_leader"])
        return self.servers[node - 1]

    def seated(self) -> list[Host]:
        """The trainers by seat, once the third is a spare."""

        def complete_launch() -> Any:
            launch = self.ask("run", "show", "drill").get("launch")
            return launch and launch["state"] == "running" and launch["spares"] and launch

        by_name = {host.name: host for host in self.trainers}
        return [by_name[label.split()[0]] for label in wait_for("a spare", complete_launch, 180)["hosts"]]

    def have_trainers_succeeded(self) -> bool:
        states = {(host.inspect("State.Status"), host.inspect("State.ExitCode")) for host in self.trainers}
        return states == {("exited", "0")}

    def wait_healthy(self) -> None:
        wait_for("a healthy cluster", lambda: self.ask("health").get("status") == "healthy", 180)

    def ask(self, *command: str) -> Any:
        """Runs evershardctl with a token that can change nothing."""
        flags = [f"--endpoints={ENDPOINTS}", "--tls-ca=/certs/ca.crt", "--token-file=/certs/read.token"]
        return json.loads(self.servers[0].execute("evershardctl", *flags, "--output=json", *command) or "{}")

    def result(self, seconds: float) -> dict[str, Any]:
        """Waits for the job's end, and returns its steps and the digests of its weights."""
        path = self.mailbox / "result"
        return json.loads(wait_for("the job's result", lambda: path.exists() and path.read_text(), seconds))

    def _mounts(self, *names: str) -> list[str]:
        return [f"--volume={self._home / name}:/{name}:ro" for name in names]

    def _start_bucket(self) -> Host:
        flags = [f"--volume={os.environ['DRILL_SEAWEEDFS']}:/opt/weed:ro", *self._mounts("s3.json"), "--workdir=/tmp"]
        command = ["/opt/weed/bin/weed", "-logtostderr", "server", "-dir=/tmp", "-ip=bucket", "-master.telemetry=false"]
        command += ["-s3", "-s3.config=/s3.json", "-s3.port.iceberg=0", "-volume.max=32"]
        host = Host(self._network, "bucket", [*flags, images.BASE, *command, "-master.volumeSizeLimitMB=128"])
        create = r"exec 4<> /dev/tcp/bucket/8333 3<> /dev/tcp/bucket/8888"
        create += r" && printf 'POST /buckets/drill/ HTTP/1.0\r\nContent-Length: 0\r\n\r\n' >&3 && head -n 1 <&3"
        wait_for("the bucket", lambda: " 201 " in host.execute("bash", "-c", f"sleep 1; {create}"), 180)
        return host

    def _start_server(self, name: str, secret: str) -> Host:
        flags = variables(
            AWS_ENDPOINT_URL="http://bucket:8333",
            AWS_ALLOW_HTTP="true",
            AWS_ACCESS_KEY_ID="drill",
            AWS_SECRET_ACCESS_KEY=secret,
            EVERSHARD_CHECKPOINT_PREFIXES=TARGET,
            EVERSHARD_CHECKPOINT_TARGET=f"{TARGET}/recovery-points",
        )
        flags += ["--memory=2g", *self._mounts("certs")]
        command = ["server", f"--node-id={SERVERS.index(name) + 1}", "--data=/var/lib/evershard"]
        command += ["--listen=0.0.0.0:7400", f"--advertise=https://{name}:7400", f"--peers={ENDPOINTS}"]
        command += [f"--tls-cert=/certs/{name}/tls.crt", f"--tls-key=/certs/{name}/tls.key", "--tls-ca=/certs/ca.crt"]
        command += ["--access-file=/certs/access.toml", "--bootstrap-shards=3"]
        return Host(self._network, name, [*flags, images.SERVER, *command], volume_at="/var/lib/evershard")

    def _start_trainer(self, number: int, job_flags: tuple[str, ...]) -> Host:
        flags = variables(
            EVERSHARD_TLS_CA="/certs/ca.crt",
            EVERSHARD_TOKEN_FILE="/certs/train.token",
            PYTHONPATH="/job",
            OMP_NUM_THREADS=1,
            USER="evershard",
            HOME="/tmp",
        )
        flags += self._mounts("job", "certs/ca.crt", "certs/train.token")
        flags += [f"--volume={os.environ['DRILL_PYTORCH']}:/opt/python:ro", f"--volume={self.mailbox}:/mailbox"]
        command = ["/opt/python/bin/python", "-m", "torch.distributed.run", *TORCHRUN]
        command += ["/job/job.py", f"--endpoints={ENDPOINTS}", *job_flags]
        return Host(self._network, f"trainer-{number}", [*flags, images.BASE, *command])
