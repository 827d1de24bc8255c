"""The rig keeps to itself."""

import ipaddress
import json
import os
import pathlib

from support import run

from .rig import images


def inside(machine, *command):
    first = run("pgrep", "--parent", machine.process.pid).stdout.strip()
    return run("nsenter", f"--target={first}", "--mount", "--net", "--pid", *command).stdout


def test_no_route_leads_out(cluster):
    command = ("ip", "-json", "route")
    tables = [run(*command).stdout, *(inside(machine, *command) for machine in cluster.machines.values())]
    routes = [route["dst"] for table in tables for route in json.loads(table)]
    assert routes and "default" not in routes
    assert all(ipaddress.ip_network(route).subnet_of(ipaddress.ip_network("10.64.0.0/12")) for route in routes)
    assert not [name for name in os.environ if name.lower().endswith("_proxy")]


def test_a_pod_that_would_pull_is_refused(cluster):
    for flags in (["--image=localhost/absent:1"], [f"--image={images.SERVER}", "--image-pull-policy=Always"]):
        refused = run("kubectl", "run", "pulling", "--namespace=default", "--dry-run=server", *flags, check=False)
        assert "the rig pulls no image" in refused.stderr


def test_the_kernel_s_settings_and_docker_are_out_of_reach(cluster):
    assert not list(pathlib.Path("/run").glob("docker*"))
    for machine in cluster.machines.values():
        for path in ("/proc/sys/kernel/hostname", "/proc/sys/vm/swappiness", "/sys/module"):
            options = inside(machine, "findmnt", "--noheadings", "--output=VFS-OPTIONS", f"--target={path}")
            assert options.split()[-1].startswith("ro,")
        assert "docker" not in inside(machine, "ls", "/run", "/var/lib")


def test_the_namespace_refuses_a_pod_that_is_not_restricted(reader):
    refused = run("kubectl", "run", "plain", f"--image={images.SERVER}", "--dry-run=server", check=False)
    assert "violates PodSecurity" in refused.stderr
