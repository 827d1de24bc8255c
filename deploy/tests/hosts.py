"""Hosts on one bridge, each with its own network namespace, root directory and hosts file."""

import itertools
import pathlib
import shutil

from support import run

# scripts/test-deploy.sh mounts the files in here over this process's own in /etc.
ETC = pathlib.Path("/run/evershard-test")


class Network:
    def __init__(self, directory):
        assert ETC.exists() and not run("ip", "route").stdout, "run these tests with scripts/test-deploy.sh"
        self.directory = directory
        self.hosts = []
        self.numbers = itertools.count(2)
        run("ip", "link", "add", "lan", "address", "02:00:00:00:00:01", "up", "type", "bridge")
        run("ip", "address", "add", "10.77.0.1/24", "dev", "lan")

    def publish(self, addresses):
        """Replaces the names that the hosts and this process can resolve."""
        lines = "127.0.0.1 localhost\n" + "".join(f"{ip} {name}\n" for name, ip in sorted(addresses.items()))
        files = {ETC / "hosts": lines} | {h.root / "etc/hosts": f"{lines}{h.ip} {h.name}\n" for h in self.hosts}
        for path, text in files.items():
            # In place, because one is a mount, and never empty in between.
            with open(path, "r+") as file:
                file.write(text)
                file.truncate()


class Host:
    """Each host gets an IP address that no other had."""

    def __init__(self, network, name):
        number = next(network.numbers)
        self.name, self.ip, self.link = name, f"10.77.0.{number}", f"host{number}"
        self.root = network.directory / f"{name}.{number}"
        self.log = network.directory / f"{name}.{number}.log"
        self._network = network
        (self.root / "etc").mkdir(parents=True)
        for file in ("hosts", "nsswitch.conf"):
            shutil.copy(ETC / file, self.root / "etc")
        run("ip", "netns", "add", self.link)
        run("ip", "link", "add", self.link, "type", "veth", "peer", "name", "eth0", "netns", self.link)
        run("ip", "link", "set", self.link, "master", "lan", "up")
        inside = f"link set lo up\naddress add {self.ip}/24 dev eth0\nlink set eth0 up\n"
        run("ip", "-netns", self.link, "-batch", "-", stdin=inside)
        network.hosts.append(self)

    def destroy(self):
        """Cuts the link first, so that peers see silence instead of closed connections."""
        self._network.hosts.remove(self)
        run("ip", "link", "delete", self.link)
        run("sh", "-c", 'kill -KILL $(ip netns pids "$0")', self.link, check=False)
        run("ip", "netns", "delete", self.link)
