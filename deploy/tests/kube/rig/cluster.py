"""The whole rig: its machines and volumes, and what the tests read and break."""

import contextlib
import json
import os
import signal

from support import run, wait_for

from . import cgroups, images, sandbox
from .control_plane import ControlPlane
from .machine import NUMBERS, Machine

NAMESPACE = "ml"
# Two machines share a zone, so an even spread is not the only possible placement.
ZONES = {"machine-1": "a", "machine-2": "b", "machine-3": "c", "machine-4": "a"}
GROUPS = {"jobs": "apis/batch/v1", "statefulsets": "apis/apps/v1"}
SIZE = {"storage": "100Gi"}


def resource(version, kind, name, **fields):
    return {"apiVersion": version, "kind": kind, "metadata": {"name": name}, **fields}


def no_pulls():
    """Admits only containers that use an image which every machine has."""
    version = "admissionregistration.k8s.io/v1"
    rule = {"apiGroups": [""], "apiVersions": ["v1"], "resources": ["pods"], "operations": ["CREATE"]}
    is_local = f"c.image in {json.dumps(images.ALL)} && c.imagePullPolicy != 'Always'"
    checks = [
        {"expression": f"object.spec.?{field}.orValue([]).all(c, {is_local})", "message": "the rig pulls no image"}
        for field in ("containers", "initContainers")
    ]
    policy = {"matchConstraints": {"resourceRules": [rule]}, "validations": checks}
    binding = {"policyName": "no-pulls", "validationActions": ["Deny"]}
    return [
        resource(version, "ValidatingAdmissionPolicy", "no-pulls", spec=policy),
        resource(version, "ValidatingAdmissionPolicyBinding", "no-pulls", spec=binding),
    ]


def has_condition(found, condition):
    conditions = found.get("status", {}).get("conditions", [])
    return any(one["type"] == condition and one["status"] == "True" for one in conditions)


def is_ready(found):
    return has_condition(found, "Ready") and "deletionTimestamp" not in found["metadata"]


class Cluster:
    def __init__(self):
        self.scratch = sandbox.scratch()
        images.build(self.scratch)
        self.api = ControlPlane(self.scratch)
        self.apply(*no_pulls(), *self._disks())
        cgroups.create(self.scratch.name)
        machines = [Machine(self.scratch, number) for number in NUMBERS]
        self.machines = {machine.name: machine for machine in machines}
        self.power_on_all()
        for name, zone in ZONES.items():
            self.patch(f"/api/v1/nodes/{name}", {"metadata": {"labels": {"topology.kubernetes.io/zone": zone}}})

    def _disks(self):
        """Volumes of the default class. The kubelet applies a pod's fsGroup to these."""
        default = resource("storage.k8s.io/v1", "StorageClass", "disk", provisioner="kubernetes.io/no-provisioner")
        default["metadata"]["annotations"] = {"storageclass.kubernetes.io/is-default-class": "true"}
        yield default
        any_machine = {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "Exists"}]}
        for number in range(16):
            directory = self.scratch / f"disk-{number}"
            directory.mkdir()
            spec = {
                "storageClassName": "disk",
                "accessModes": ["ReadWriteOnce"],
                "capacity": SIZE,
                "local": {"path": str(directory)},
                "nodeAffinity": {"required": {"nodeSelectorTerms": [any_machine]}},
            }
            yield resource("v1", "PersistentVolume", directory.name, spec=spec)

    def add_shared_claim(self, name):
        """Adds a ReadWriteMany claim that every user can write, and returns its directory."""
        directory = self.scratch / name
        directory.mkdir()
        directory.chmod(0o777)
        shared = {"storageClassName": name, "accessModes": ["ReadWriteMany"]}
        volume = shared | {"capacity": SIZE, "hostPath": {"path": str(directory)}}
        claim = shared | {"resources": {"requests": SIZE}}
        self.apply(
            resource("v1", "PersistentVolume", name, spec=volume),
            resource("v1", "PersistentVolumeClaim", name, spec=claim),
        )
        return directory

    def power_on_all(self):
        for machine in self.machines.values():
            if machine.process is None:
                machine.power_on()

        def are_ready():
            for machine in self.machines.values():
                assert machine.process.poll() is None, machine.log()
            return sum(map(is_ready, self.items("nodes").values())) == len(self.machines)

        try:
            wait_for("the machines", are_ready, 180)
        except AssertionError:
            print(*(machine.log() for machine in self.machines.values()), sep="\n")
            raise

    def apply(self, *objects):
        listed = {"apiVersion": "v1", "kind": "List", "items": objects}
        run("kubectl", "create", "--validate=false", "--filename=-", stdin=json.dumps(listed))

    def patch(self, path, changes):
        status, reply = self.api.call("PATCH", path, changes)
        assert status == 200, reply

    def items(self, kind):
        """The objects of a kind, by name."""
        status, reply = self.api.call("GET", f"/{GROUPS.get(kind, 'api/v1')}/{kind}")
        assert status == 200, reply
        return {item["metadata"]["name"]: item for item in json.loads(reply)["items"]}

    def pods(self, **labels):
        """The pods that have these labels under app.kubernetes.io."""
        wanted = {f"app.kubernetes.io/{key}": value for key, value in labels.items()}.items()
        pods = self.items("pods").items()
        return {name: pod for name, pod in pods if wanted <= pod["metadata"].get("labels", {}).items()}

    def log(self, pod):
        path = f"/api/v1/namespaces/{NAMESPACE}/pods/{pod}/log"
        return self.api.call("GET", path)[1].decode(errors="replace")

    def evict(self, pod):
        """Returns the status: 201, or 429 if a disruption budget forbids it."""
        eviction = resource("policy/v1", "Eviction", pod)
        return self.api.call("POST", f"/api/v1/namespaces/{NAMESPACE}/pods/{pod}/eviction", eviction)[0]

    def machine_of(self, pod):
        return self.machines[self.items("pods")[pod]["spec"]["nodeName"]]

    def kill(self, pod):
        """Kills all processes of a pod's container, as the kernel does for memory under cgroup v2."""
        (status,) = self.items("pods")[pod]["status"]["containerStatuses"]
        pids = self.machine_of(pod).processes_of(status["containerID"].removeprefix("containerd://"))
        for number in (signal.SIGSTOP, signal.SIGKILL):
            for pid in pids:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, number)

    def report(self):
        """What helps to understand a failed test."""
        parts = [run("kubectl", "get", "nodes,jobs,pods", "--output=wide", check=False).stdout]
        parts.append(run("kubectl", "events", "--types=Warning", check=False).stdout[-3000:])
        newest = sorted(self.items("pods").items(), key=lambda item: item[1]["metadata"]["creationTimestamp"])[-12:]
        for name, pod in newest:
            machine = self.machines.get(pod["spec"].get("nodeName"))
            if machine and machine.process:
                parts.append(f"--- {name}\n{self.log(name)[-2500:]}")
        return "\n".join(parts)
