"""Stands in for the kubelet and cluster DNS: runs each scheduled pod as a host, and reports its state.

Commands, environment, user, volumes and probes come from the pod. Names come from the endpoint slices. Resource
limits, seccomp and probe timing are not applied.
"""

import base64
import datetime
import os
import pathlib
import re
import shlex
import shutil
import signal
import sys
import tempfile

from control_plane import NAMESPACE
from hosts import Host
from support import BIN, ROOT, request, run

import evershard as es

PACKAGE = pathlib.Path(es.__file__).resolve().parents[1]
PODS = f"/api/v1/namespaces/{NAMESPACE}/pods"


def install_image(host):
    """Provides what the targets of deploy/Dockerfile contain, and returns their environment."""
    for path in (sys.prefix, sys.base_prefix, PACKAGE, os.environ["EVERSHARD_CACHE"]):
        host.mounts[str(path)] = (path, "ro")
    host.mounts["/opt/bin"] = (BIN, "ro")
    extras = host.root / "opt/evershard"
    extras.mkdir(parents=True)
    shutil.copy(ROOT / "examples/torchrun_job.py", extras)
    (extras / "torchrun").write_text(f'#!/bin/sh\nexec {shlex.quote(sys.executable)} -m torch.distributed.run "$@"\n')
    (extras / "torchrun").chmod(0o755)
    return {"PATH": "/opt/bin:/opt/evershard:/usr/bin:/bin", "PYTHONPATH": PACKAGE}


def project(directory, files, mode, group):
    """Replaces a volume's files at once through the `..data` link, as the kubelet does."""
    if all((directory / name).exists() and (directory / name).read_bytes() == data for name, data in files.items()):
        return
    version = pathlib.Path(tempfile.mkdtemp(prefix="..", dir=directory))
    version.chmod(0o755)
    for name, data in files.items():
        (version / name).write_bytes(data)
        (version / name).chmod(mode)
        os.chown(version / name, 0, group)
        if not (directory / name).is_symlink():
            (directory / name).symlink_to(f"..data/{name}")
    (directory / "..next").symlink_to(version.name)
    (directory / "..next").replace(directory / "..data")


class Pod:
    def __init__(self, network, manifest, api, may_fail):
        self.metadata, self.spec = manifest["metadata"], manifest["spec"]
        self.may_fail = may_fail
        (self.container,) = self.spec["containers"]
        self.host = Host(network, self.metadata["name"])
        self.process, self.reported, self.is_stopping = None, None, False
        self._environment = install_image(self.host) | {v["name"]: self._value(v) for v in self.container["env"]}
        self._group = self.spec["securityContext"]["fsGroup"]
        self._projected = []
        volumes = {volume["name"]: volume for volume in self.spec["volumes"]}
        for mount in self.container["volumeMounts"]:
            assert "subPath" not in mount, "a subPath mount never receives updates"
            volume = volumes[mount["name"]]
            directory = network.directory / f"{self.metadata['uid']}.{mount['name']}"
            if claim := volume.get("persistentVolumeClaim"):
                bound = api.items("persistentvolumeclaims")[claim["claimName"]]
                directory = network.directory / bound["spec"]["volumeName"]
            directory.mkdir(exist_ok=True)
            os.chown(directory, 0, self._group)
            directory.chmod(0o2775)
            self.host.mounts[mount["mountPath"]] = (directory, "ro" if mount.get("readOnly") else "rw")
            if volume.keys() & {"secret", "configMap"}:
                self._projected.append((directory, volume))

    def _value(self, variable):
        if "value" in variable:
            return variable["value"]
        path = variable["valueFrom"]["fieldRef"]["fieldPath"]
        field, key = re.fullmatch(r"metadata\.(\w+)(?:\['(.*)'\])?", path).groups()
        return self.metadata[field].get(key, "") if key else self.metadata[field]

    def update_volumes(self, secrets, config_maps):
        for directory, volume in self._projected:
            if source := volume.get("secret"):
                files = {key: base64.b64decode(text) for key, text in secrets[source["secretName"]]["data"].items()}
            else:
                source = volume["configMap"]
                if self.process and source["name"] not in config_maps:
                    continue  # A running pod keeps its files. An uninstall deletes their source before the pod.
                files = {key: text.encode() for key, text in config_maps[source["name"]]["data"].items()}
            files = {item["path"]: files[item["key"]] for item in source.get("items", [])} or files
            project(directory, files, source["defaultMode"], self._group)

    def start(self):
        user = "{runAsUser}:{runAsGroup}".format(**self.spec["securityContext"])
        command = self.container["command"]
        for name, value in self._environment.items():
            command = [word.replace(f"$({name})", str(value)) for word in command]
        self.process = self.host.start(command, self._environment, user)

    def kill_and_restart(self):
        """Kills all processes of the container at once, and starts it again with the pod's volumes."""
        assert self.spec["restartPolicy"] != "Never"
        pids = run("ip", "netns", "pids", self.host.link).stdout.split()
        for number in (signal.SIGSTOP, signal.SIGKILL):
            for pid in pids:
                os.kill(int(pid), number)
        self.process.wait(30)
        self.start()

    def passes(self, probe):
        if probe not in self.container:
            return True
        get = self.container[probe]["httpGet"]
        port = next(port["containerPort"] for port in self.container["ports"] if port["name"] == get["port"])
        return request(self.host.ip, port, get["path"])[0] == 200

    def state(self):
        """The phase, and whether the pod is ready. A server's exit fails the test, unless it may fail."""
        if self.process.poll() is None:
            return "Running", self.passes("startupProbe") and self.passes("readinessProbe")
        if self.spec["restartPolicy"] == "Always":
            assert self.may_fail, f"{self.host.name} exited:\n{self.host.log.read_text()[-2000:]}"
            return "Running", False
        return "Failed" if self.process.returncode else "Succeeded", False


class Kubelet:
    """Call `sync` while waiting for something."""

    def __init__(self, api, network):
        self.pods = {}
        #: Names of pods that are not started for now.
        self.held = set()
        #: Whether the servers that start from now on may exit.
        self.may_fail = False
        self._api, self._network = api, network

    def sync(self):
        manifests = self._api.items("pods")
        for name, pod in list(self.pods.items()):
            if name not in manifests or manifests[name]["metadata"]["uid"] != pod.metadata["uid"]:
                self.pods.pop(name).host.destroy()
        sources = self._api.items("secrets"), self._api.items("configmaps")
        for name, manifest in manifests.items():
            if "deletionTimestamp" in manifest["metadata"]:
                self._stop(name, manifest["metadata"]["uid"])
            elif "nodeName" in manifest["spec"] and name not in self.held:
                if name not in self.pods:
                    self.pods[name] = Pod(self._network, manifest, self._api, self.may_fail)
                self.pods[name].update_volumes(*sources)
                self._run(name, self.pods[name])
        self._network.publish(self._names())

    def _run(self, name, pod):
        if pod.process is None:
            pod.start()
        if (state := pod.state()) != pod.reported:
            now = datetime.datetime.now(datetime.timezone.utc).strftime("%Y-%m-%dT%H:%M:%SZ")
            ready = {"type": "Ready", "status": str(state[1]), "lastTransitionTime": now}
            status = {"phase": state[0], "podIP": pod.host.ip, "podIPs": [{"ip": pod.host.ip}], "conditions": [ready]}
            code, reply = self._api.call("PATCH", f"{PODS}/{name}/status", {"status": status})
            assert code == 200, reply
            pod.reported = state

    def _stop(self, name, uid):
        pod = self.pods.get(name)
        if pod is None or pod.process.poll() is not None:
            if pod is not None and pod.spec["restartPolicy"] != "Always":
                self._run(name, pod)  # The Job waits for the pod's last phase.
            else:
                assert not (pod and pod.is_stopping and pod.process.returncode), f"{name} did not stop cleanly"
            self._api.call("DELETE", f"{PODS}/{name}", {"gracePeriodSeconds": 0, "preconditions": {"uid": uid}})
        elif not pod.is_stopping:
            pod.is_stopping = True
            pod.process.terminate()

    def _names(self):
        """A service with a cluster IP resolves to one of its ready pods."""
        names = {}
        for found in self._api.items("endpointslices", "apis/discovery.k8s.io/v1").values():
            labels = found["metadata"]["labels"]
            service = f"{labels['kubernetes.io/service-name']}.{NAMESPACE}.svc.cluster.local"
            for endpoint in found["endpoints"] or []:
                if endpoint["conditions"]["ready"]:
                    is_headless = "service.kubernetes.io/headless" in labels
                    names[f"{endpoint['hostname']}.{service}" if is_headless else service] = endpoint["addresses"][0]
        return names
