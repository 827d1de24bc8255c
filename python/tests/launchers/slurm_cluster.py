"""A real Slurm on one machine.

Each node has its own address, host name, boot id, processes, /dev/shm and `LOCAL_DISK`, and loses the last three when
it is switched off. The other files are shared, and so is their page cache, unlike that of a network file system.
"""

import contextlib
import os
import re
import signal
import subprocess
import uuid
from pathlib import Path

import isolation

LOCAL_DISK = "/run/disk"
ENDED = {"CANCELLED", "COMPLETED", "FAILED", "NODE_FAIL", "PREEMPTED", "TIMEOUT"}
CONFIGURATION = """
ClusterName=test
SlurmctldHost=controller
SlurmUser=root
MailProg=/bin/true
StateSaveLocation={home}/state
SlurmctldPidFile={home}/controller.pid
SlurmctldLogFile={home}/controller.log
SlurmdSpoolDir={home}/%n.spool
SlurmdPidFile={home}/%n.pid
SlurmdLogFile={home}/%n.log
# This needs no cgroup of the host.
ProctrackType=proctrack/pgid
TaskPlugin=task/none
SelectType=select/cons_tres
SelectTypeParameters=CR_CPU
# A requeued job waits for its credentials to expire.
AuthInfo=cred_expire=10
SchedulerParameters=sched_interval=1,batch_sched_delay=0
MessageTimeout=20
# srun kills the other tasks this long after the first has ended, unless it has --wait=0.
WaitTime=5
ReturnToService=2
PreemptType=preempt/partition_prio
PreemptMode=REQUEUE
SlurmdParameters=config_overrides
GresTypes=gpu
NodeName=node[1-{nodes}] CPUs=4 Gres=gpu:4
PartitionName=usual Nodes=ALL PriorityTier=1 GraceTime=120 Default=YES
PartitionName=urgent Nodes=ALL PriorityTier=2 PreemptMode=OFF
"""
BOOT = f"""
hostname "$1"
echo "$2" > "/run/$1.boot" && mount --bind "/run/$1.boot" /proc/sys/kernel/random/boot_id
mount -t tmpfs tmpfs /dev/shm
mount -t tmpfs tmpfs {LOCAL_DISK}
slurmd -D &
wait
"""


def call(*words, **options):
    return subprocess.check_output(list(map(str, words)), text=True, timeout=120, **options).strip()


class Cluster:
    def __init__(self, home, nodes):
        isolation.require()
        self.nodes = [f"node{at}" for at in range(1, nodes + 1)]
        self._home = home
        self._processes = {}
        for folder in (home / "state", Path("/run/munge"), Path(LOCAL_DISK)):
            folder.mkdir(exist_ok=True)
        (home / "slurm.conf").write_text(CONFIGURATION.format(home=home, nodes=nodes))
        # With cgroup v2, slurmd would ask systemd for a scope.
        (home / "cgroup.conf").write_text("CgroupPlugin=cgroup/v1\n")
        # Any device files can stand for GPUs.
        devices = "/dev/zero,/dev/full,/dev/random,/dev/urandom"
        (home / "gres.conf").write_text(f"Name=gpu File={devices} Flags=nvidia_gpu_env\n")
        os.environ["SLURM_CONF"] = str(home / "slurm.conf")
        (home / "munge.key").write_bytes(os.urandom(128))
        (home / "munge.key").chmod(0o600)
        files = [f"--{kind}-file={home}/munge.{kind}" for kind in ("key", "log", "pid", "seed")]
        self._start("munge", "munged", "--foreground", "--force", *files)
        isolation.wait(lambda: list(Path("/run/munge").glob("munge.socket.?")), self.logs)
        self._start("controller", "slurmctld", "-D")
        self.reset()

    def reset(self):
        """Cancels all jobs, and makes all nodes idle."""
        for node in self.nodes:
            if node not in self._processes:
                self._switch_on(node)
        isolation.wait(lambda: not subprocess.run(["scancel", "--user=root"]).returncode, self.logs)
        isolation.wait(self._resume_nodes, self.logs)

    def switch_off(self, node):
        """Slurm does not notice that by itself for five minutes."""
        call("ip", "link", "delete", node)
        self._end(node)
        call("ip", "netns", "delete", node)

    def processes(self, node, pattern=b""):
        """The ids of a node's processes whose command line has this pattern."""
        own = os.stat(f"/run/netns/{node}").st_ino
        found = []
        for entry in Path("/proc").glob("[0-9]*"):
            with contextlib.suppress(OSError):
                if (entry / "ns/net").stat().st_ino == own and re.search(pattern, (entry / "cmdline").read_bytes()):
                    found.append(int(entry.name))
        return found

    def send(self, node, number, pattern=b""):
        for pid in self.processes(node, pattern):
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, number)

    def freeze(self, node):
        """It keeps its locks. The second round stops what was being forked."""
        call("ip", "link", "set", node, "down")
        self.send(node, signal.SIGSTOP)
        self.send(node, signal.SIGSTOP)

    def restart(self, node):
        if node in self._processes:
            self.switch_off(node)
        self._switch_on(node)

    def mark(self, nodes, state):
        call("scontrol", "update", f"NodeName={','.join(nodes)}", f"State={state}", "Reason=test")

    def logs(self):
        return "\n".join(f"{path}:\n{path.read_text()[-2000:]}" for path in self._home.glob("*.log"))

    def close(self):
        for node in set(self.nodes) & set(self._processes):
            self.switch_off(node)
        for name in list(self._processes):
            self._end(name)

    def _resume_nodes(self):
        states = dict(map(str.split, call("sinfo", "-h", "-N", "--partition=usual", "--format=%N %t").splitlines()))
        for node, state in states.items():
            if state in ("down", "drain"):
                subprocess.run(["scontrol", "update", f"NodeName={node}", "State=RESUME"], capture_output=True)
        return set(states.values()) == {"idle"}

    def _switch_on(self, node):
        number = int(node.removeprefix("node"))
        call("ip", "netns", "add", node)
        # The others remember the node's hardware address.
        peer = f"peer name eth0 address 02:99:00:00:00:{number:02x} netns {node}"
        call("ip", *f"link add {node} up master switch type veth {peer}".split())
        for words in ("link set lo up", "link set eth0 up", f"address add 10.99.0.{number}/24 dev eth0"):
            call("ip", "-n", node, *words.split())
        (self._home / f"{node}.spool").mkdir(exist_ok=True)
        (self._home / f"{node}.pid").unlink(missing_ok=True)
        namespaces = f"nsenter --net=/run/netns/{node} unshare --mount --uts --ipc --pid --kill-child --mount-proc"
        self._start(node, *namespaces.split(), "bash", "-ec", BOOT, "-", node, str(uuid.uuid4()))

    def _start(self, name, *command):
        with open(self._home / "daemons.log", "a") as log:
            self._processes[name] = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def _end(self, name):
        process = self._processes.pop(name)
        process.kill()
        process.wait()


class Job:
    """A job, or a task of an array, with its output in `folder`."""

    def __init__(self, folder, id):
        self.id = id
        self._output = folder / f"slurm-{id}.out"

    @classmethod
    def submit(cls, folder, *arguments, **variables):
        environment = {**os.environ, "GLOO_SOCKET_IFNAME": "eth0", **variables}
        return cls(folder, call("sbatch", "--parsable", *arguments, cwd=folder, env=environment))

    def __getitem__(self, field):
        return re.search(rf"\s{field}=(\S*)", call("scontrol", "show", "job", self.id))[1]

    def nodes(self):
        return call("scontrol", "show", "hostnames", self["NodeList"]).split()

    def output(self):
        return self._output.read_text(errors="replace") if self._output.exists() else ""

    def expect(self, pattern, after=0):
        """Waits for a match that begins at or after this offset of the output."""

        def search():
            has_ended = self["JobState"] in ENDED and self["Reason"] != "TimeLimit"
            found = re.compile(pattern).search(self.output(), after)
            assert found or not has_ended, self.output()
            return found

        return isolation.wait(search, self.output)

    def end(self):
        return isolation.wait(lambda: {self["JobState"]} & ENDED, self.output).pop()
