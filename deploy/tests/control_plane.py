"""etcd, the API server, the controllers and the scheduler on loopback, with made-up machines and volumes."""

import contextlib
import json
import os
import secrets
import subprocess

from support import request, run, wait_for

NAMESPACE = "ml"
PORT = 6443
# Two machines share a zone, so an even spread is not the only possible placement.
ZONES = {"machine-1": "a", "machine-2": "a", "machine-3": "b", "machine-4": "c"}
CONTROLLERS = (
    "statefulset,job,endpointslice,disruption,persistentvolume-binder,pvc-protection,serviceaccount,garbagecollector"
)


class ControlPlane:
    def __init__(self, directory, stack):
        self._directory, self._stack = directory, stack
        self._token, self._ca = secrets.token_hex(), directory / "apiserver.crt"
        self._start_api_server()
        kubeconfig = self._write_kubeconfig()
        flags = [f"--kubeconfig={kubeconfig}", "--secure-port=0", "--leader-elect=false"]
        self._start("kube-controller-manager", *flags, f"--controllers={CONTROLLERS}", "--flex-volume-plugin-dir=/run")
        self._start("kube-scheduler", *flags)
        self._add_resources()

    def call(self, method, path, body=None):
        """Returns the status and the decoded reply."""
        status, reply = request("127.0.0.1", PORT, path, ca=self._ca, token=self._token, method=method, body=body)
        assert status, reply
        return status, json.loads(reply)

    def items(self, kind, group="api/v1"):
        """The objects of a kind in the test's namespace, by name."""
        status, reply = self.call("GET", f"/{group}/namespaces/{NAMESPACE}/{kind}")
        assert status == 200, reply
        return {item["metadata"]["name"]: item for item in reply["items"]}

    def _start(self, *command):
        with open(self._directory / f"{command[0]}.log", "w") as log:
            process = subprocess.Popen(command, cwd=self._directory, stdout=log, stderr=log)
        self._stack.callback(process.wait, 30)
        self._stack.callback(process.kill)

    def _start_api_server(self):
        (self._directory / "tokens.csv").write_text(f"{self._token},admin,admin,system:masters\n")
        run("openssl", "genrsa", "-out", self._directory / "accounts.key", "2048")
        self._start("etcd", "--data-dir=/run/etcd")
        self._start(
            "kube-apiserver",
            "--etcd-servers=http://127.0.0.1:2379",
            "--bind-address=127.0.0.1",
            "--advertise-address=127.0.0.1",
            "--endpoint-reconciler-type=none",
            f"--secure-port={PORT}",
            "--cert-dir=.",
            "--token-auth-file=tokens.csv",
            "--authorization-mode=RBAC",
            "--service-account-issuer=https://127.0.0.1",
            "--service-account-key-file=accounts.key",
            "--service-account-signing-key-file=accounts.key",
            "--service-cluster-ip-range=10.78.0.0/24",
            "--disable-admission-plugins=TaintNodesByCondition",
            "--feature-gates=PodTopologyLabelsAdmission=true",
        )
        wait_for("the API server", lambda: request("127.0.0.1", PORT, "/readyz", ca=self._ca)[0] == 200, 180)

    def _write_kubeconfig(self):
        cluster = {"server": f"https://127.0.0.1:{PORT}", "certificate-authority": str(self._ca)}
        config = {
            "apiVersion": "v1",
            "kind": "Config",
            "clusters": [{"name": "test", "cluster": cluster}],
            "users": [{"name": "test", "user": {"token": self._token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test", "namespace": NAMESPACE}}],
            "current-context": "test",
        }
        path = self._directory / "kubeconfig"
        path.touch(0o600)
        path.write_text(json.dumps(config))
        os.environ.update(KUBECONFIG=str(path), KUBECACHEDIR=str(self._directory / "cache"))
        return path

    def _create(self, kind, name, labels=None, **fields):
        status, reply = self.call("POST", f"/api/v1/{kind}", {"metadata": {"name": name, "labels": labels}, **fields})
        assert status == 201, reply

    def _add_resources(self):
        levels = {f"pod-security.kubernetes.io/{mode}": "restricted" for mode in ("enforce", "warn")}
        self._create("namespaces", NAMESPACE, levels)
        capacity = {"cpu": "16", "memory": "64Gi", "pods": "16"}
        for name, zone in ZONES.items():
            labels = {"kubernetes.io/hostname": name, "topology.kubernetes.io/zone": zone}
            self._create("nodes", name, labels, status={"capacity": capacity, "allocatable": capacity})
        volume = {"capacity": {"storage": "100Gi"}, "accessModes": ["ReadWriteOnce"], "hostPath": {"path": "/unused"}}
        for number in range(10):
            self._create("persistentvolumes", f"volume-{number}", spec=volume)
        shared = {"accessModes": ["ReadWriteMany"]}
        self._create("persistentvolumes", "shared", spec=volume | shared)
        claim = shared | {"resources": {"requests": volume["capacity"]}}
        self._create(f"namespaces/{NAMESPACE}/persistentvolumeclaims", "checkpoints", spec=claim)


@contextlib.contextmanager
def control_plane(directory):
    with contextlib.ExitStack() as stack:
        yield ControlPlane(directory, stack)
