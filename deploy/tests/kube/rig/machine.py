"""A machine with its own address, processes, cgroups, containerd, kubelet and kube-proxy."""

import json
import os
import pathlib
import shlex
import shutil
import subprocess
import uuid

from support import run, wait_for

from . import cgroups, images
from .sandbox import HEAD, UNSHARE

#: Machine N has the address 10.70.0.N, and its pods have 10.71.N.0/24.
NUMBERS = range(1, 5)
PODS = "10.71.0.0/16"
SERVICES = "10.72.0.0/24"

#: Without these values, the kubelet either sets them or refuses to start.
EXPECTED_SYSCTLS = {
    "kernel.keys.root_maxbytes": 25_000_000,
    "kernel.keys.root_maxkeys": 1_000_000,
    "kernel.panic": 10,
    "kernel.panic_on_oops": 1,
    "vm.overcommit_memory": 1,
    "vm.panic_on_oom": 0,
}
KUBELET = {
    "apiVersion": "kubelet.config.k8s.io/v1beta1",
    "kind": "KubeletConfiguration",
    "clusterDomain": "cluster.local",
    "clusterDNS": [HEAD],
    "resolvConf": "",
    # Only the sandbox can reach it.
    "authentication": {"anonymous": {"enabled": True}, "webhook": {"enabled": False}},
    "authorization": {"mode": "AlwaysAllow"},
    # It leaves the host alone.
    "protectKernelDefaults": True,
    "oomScoreAdj": 0,
    "volumePluginDir": "/var/lib/volume-plugins",
    # It tolerates the host's swap and full disk, and deletes no image, as none could be pulled again.
    "failSwapOn": False,
    "localStorageCapacityIsolation": False,
    "evictionHard": {"memory.available": "100Mi"},
    "imageGCHighThresholdPercent": 100,
}
KUBE_PROXY = {
    "apiVersion": "kubeproxy.config.k8s.io/v1alpha1",
    "kind": "KubeProxyConfiguration",
    "clusterCIDR": PODS,
    # Zero leaves each of these as it is.
    "oomScoreAdj": 0,
    "conntrack": {"maxPerCore": 0, "tcpEstablishedTimeout": "0s", "tcpCloseWaitTimeout": "0s"},
}


def containerd_settings(directory):
    plugins = pathlib.Path(shutil.which("kubelet")).parents[1] / "lib/cni"
    return f"""
        version = 2
        # The first would create /opt/containerd, and the second would load a kernel module.
        disabled_plugins = ["io.containerd.internal.v1.opt", "io.containerd.snapshotter.v1.aufs"]

        [plugins."io.containerd.grpc.v1.cri"]
        disable_apparmor = true
        restrict_oom_score_adj = true
        sandbox_image = "{images.PAUSE}"

        [plugins."io.containerd.grpc.v1.cri".cni]
        bin_dir = "{plugins}"
        conf_dir = "{directory}/cni"

        [plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc]
        base_runtime_spec = "{directory.parent / images.RUNTIME_SPEC}"
        runtime_type = "io.containerd.runc.v2"
    """


class Machine:
    def __init__(self, scratch, number):
        self.name = f"machine-{number}"
        self.directory = scratch / self.name
        self.process = None
        self._number = number
        self._address = f"10.70.0.{number}"
        self._subnet = f"10.71.{number}.0/24"
        self._cgroup = f"{scratch.name}/{self.name}"
        self._write_settings()
        run("ip", "route", "add", self._subnet, "via", self._address)

    def _write_settings(self):
        for directory in ("cni", "sysctl", "var/lib", "var/log"):
            (self.directory / directory).mkdir(parents=True)
        addresses = {"type": "host-local", "subnet": self._subnet, "routes": [{"dst": "10.64.0.0/12"}]}
        network = {"cniVersion": "0.4.0", "name": "pods", "plugins": [{"type": "ptp", "ipam": addresses}]}
        files = {
            "cni/pods.conflist": json.dumps(network),
            "containerd.toml": containerd_settings(self.directory),
            "kubelet.json": json.dumps(KUBELET),
            "kube-proxy.json": json.dumps(KUBE_PROXY | {"clientConnection": {"kubeconfig": os.environ["KUBECONFIG"]}}),
        }
        files |= {f"sysctl/{name}": f"{value}\n" for name, value in EXPECTED_SYSCTLS.items()}
        for name, text in files.items():
            (self.directory / name).write_text(text)

    def _connect(self):
        run("ip", "netns", "add", self.name)
        peer = ["peer", "name", "eth0", "address", f"02:00:00:00:00:0{self._number}", "netns", self.name]
        run("ip", "link", "add", self.name, "master", "lan", "up", "type", "veth", *peer)
        commands = [
            "link set lo up",
            "link set eth0 up",
            f"address add {self._address}/24 dev eth0",
            f"route add {SERVICES} dev eth0",
            # A packet for a deleted pod gets no answer.
            f"route add blackhole {self._subnet}",
            *(f"route add 10.71.{other}.0/24 via 10.70.0.{other}" for other in NUMBERS if other != self._number),
        ]
        run("ip", "-netns", self.name, "-batch", "-", stdin="\n".join(commands))

    def power_on(self):
        self._connect()
        (self.directory / "sysctl/kernel.random.boot_id").write_text(f"{uuid.uuid4()}\n")
        groups = cgroups.create(self._cgroup)
        boot = [pathlib.Path(__file__).with_suffix(".sh"), self.directory, self._address, *groups]
        command = ["nsenter", f"--net=/run/netns/{self.name}", *UNSHARE, "--cgroup", *map(str, boot)]
        steps = [f"echo $$ > {shlex.quote(str(group / 'cgroup.procs'))}" for group in groups.values()]
        script = "\n".join([*steps, f"exec {shlex.join(command)}"])
        with open(self.directory / "var/log/boot.log", "a") as log:
            self.process = subprocess.Popen(["sh", "-ec", script], stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def power_off(self):
        """The link goes first, so that peers see silence instead of closed connections."""
        run("ip", "link", "delete", self.name)
        self.process.kill()
        self.process.wait(60)
        self.process = None
        wait_for(f"the processes of {self.name} to end", lambda: cgroups.remove(self._cgroup))
        run("ip", "netns", "delete", self.name)

    def processes_of(self, container):
        """The process ids of a container, by its id."""
        (group,) = cgroups.below(self._cgroup)["pids"].rglob(container)
        return [int(pid) for pid in (group / "cgroup.procs").read_text().split()]

    def log(self):
        """The end of each of its logs."""
        files = sorted((self.directory / "var/log").glob("*.log"))
        return "\n".join(f"{self.name}, {file.name}:\n{file.read_text()[-1500:]}" for file in files)
