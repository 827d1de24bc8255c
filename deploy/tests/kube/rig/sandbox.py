"""`python -m kube.rig.sandbox COMMAND...` runs a command in closed namespaces, and cleans up after it."""

import os
import pathlib
import shutil
import signal
import subprocess
import sys
import tempfile

from support import run, wait_for

from . import cgroups

#: Names the scratch directory, inside the sandbox only.
VARIABLE = "EVERSHARD_TEST_SANDBOX"
HEAD = "10.70.0.100"
UNSHARE = ["unshare", "--mount", "--uts", "--ipc", "--pid", "--fork", "--kill-child", "--mount-proc"]
ENTER = f"""
mount -t tmpfs -o mode=755 tmpfs /run
hostname head
echo "127.0.0.1 localhost head" > /run/hosts
echo "nameserver {HEAD}" > /run/resolv.conf
printf 'passwd: files\\ngroup: files\\nhosts: files dns\\n' > /run/nsswitch.conf
for file in hosts resolv.conf nsswitch.conf; do mount --bind "/run/$file" "$(realpath "/etc/$file")"; done
ip link set lo up
ip link add lan address 02:00:00:00:01:00 up type bridge
ip address add {HEAD}/24 dev lan
# This shell stays the first process, and collects the orphans.
"$@" &
wait $!
"""


def scratch():
    """The sandbox's directory. Fails outside the sandbox, so that nothing of the rig starts there."""
    assert VARIABLE in os.environ, "run these tests with scripts/test-kubernetes.sh"
    assert not run("ip", "route", "show", "default").stdout, "the sandbox has a route out"
    return pathlib.Path(os.environ[VARIABLE])


def obstacle():
    """Why this host cannot run the rig, or None."""
    missing = {"cpu", "cpuacct", "cpuset", "memory", "pids"} - cgroups.controllers()
    if missing:
        return f"the rig needs cgroup v1, and this host has no v1 hierarchy for {', '.join(sorted(missing))}"
    for group in cgroups.below("").values():
        if not os.access(group, os.W_OK):
            return f"the rig creates cgroups in {group}, which is not writable: use a VM or a privileged container"
    trials = {
        "namespaces": "true",
        "bridges and veth pairs": "ip link add lan type bridge && ip link add one type veth peer name other",
        "NAT with iptables": "iptables --table nat --append POSTROUTING --jump MASQUERADE",
    }
    for feature, script in trials.items():
        trial = run(*UNSHARE, "--net", "--cgroup", "sh", "-c", script, check=False)
        if trial.returncode:
            return f"the rig needs {feature}: {trial.stderr.strip()}"
    return None


def environment(directory):
    """This process's variables, without those that could lead a client to a proxy or another cluster."""
    kept = {
        name: value
        for name, value in os.environ.items()
        if not name.lower().endswith("_proxy") and not name.startswith(("HELM_", "KUBE", "XDG_", "EVERSHARD_"))
    }
    own = {VARIABLE: directory, "HOME": directory, "KUBECONFIG": f"{directory}/kubeconfig"}
    return kept | own | {"EVERSHARD_BIN": os.environ["EVERSHARD_BIN"]}


def main():
    if reason := obstacle():
        sys.exit(f"evershard: {reason}")
    os.umask(0o022)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))
    directory = tempfile.mkdtemp(prefix="evershard-kube-")
    try:
        command = [*UNSHARE, "--net", "bash", "-euc", ENTER, "-", *sys.argv[1:]]
        sys.exit(subprocess.call(command, env=environment(directory)))
    finally:
        wait_for("the machines' processes to end", lambda: cgroups.remove(os.path.basename(directory)))
        shutil.rmtree(directory)


if __name__ == "__main__":
    main()
