"""etcd, the API server, the controllers, the scheduler and CoreDNS. They end with the sandbox."""

import json
import os
import pathlib
import secrets
import subprocess

from support import request, run, wait_for

from .machine import SERVICES
from .sandbox import HEAD

PORT = 6443
#: It forwards nothing, and caches as long as Kubernetes' usual Corefile does.
COREFILE = """
cluster.local {
    cache 30
    kubernetes {
        kubeconfig kubeconfig rig
        ttl 30
    }
}
. {
    template ANY ANY {
        rcode NXDOMAIN
    }
}
"""


class ControlPlane:
    def __init__(self, scratch):
        self._scratch = scratch
        self._token = secrets.token_hex()
        self._ca = scratch / "apiserver.crt"
        self._start_api_server()
        self._write_kubeconfig()
        flags = ["--kubeconfig=kubeconfig", "--secure-port=0", "--leader-elect=false"]
        self._start("kube-controller-manager", *flags, "--flex-volume-plugin-dir=/run")
        self._start("kube-scheduler", *flags)
        (scratch / "Corefile").write_text(COREFILE)
        self._start("coredns")

    def call(self, method, path, body=None):
        """Returns the status and the reply. This takes far less CPU time than kubectl."""
        return request(HEAD, PORT, path, ca=self._ca, token=self._token, method=method, body=body)

    def _start(self, *command):
        with open(self._scratch / f"{command[0]}.log", "w") as log:
            subprocess.Popen(command, cwd=self._scratch, stdout=log, stderr=log)

    def _start_api_server(self):
        (self._scratch / "tokens.csv").write_text(f"{self._token},admin,admin,system:masters\n")
        run("openssl", "genrsa", "-out", self._scratch / "accounts.key", "2048")
        self._start("etcd", "--data-dir=/run/etcd")
        self._start(
            "kube-apiserver",
            "--etcd-servers=http://127.0.0.1:2379",
            f"--bind-address={HEAD}",
            f"--advertise-address={HEAD}",
            f"--secure-port={PORT}",
            "--cert-dir=.",
            "--token-auth-file=tokens.csv",
            "--authorization-mode=RBAC",
            f"--service-account-issuer=https://{HEAD}",
            "--service-account-key-file=accounts.key",
            "--service-account-signing-key-file=accounts.key",
            f"--service-cluster-ip-range={SERVICES}",
            "--kubelet-preferred-address-types=InternalIP",
            # The default from 1.35 on.
            "--feature-gates=PodTopologyLabelsAdmission=true",
        )
        wait_for("the API server", lambda: self.call("GET", "/readyz")[0] == 200, 180)

    def _write_kubeconfig(self):
        cluster = {"server": f"https://{HEAD}:{PORT}", "certificate-authority": str(self._ca)}
        config = {
            "apiVersion": "v1",
            "kind": "Config",
            "clusters": [{"name": "rig", "cluster": cluster}],
            "users": [{"name": "rig", "user": {"token": self._token}}],
            "contexts": [{"name": "rig", "context": {"cluster": "rig", "user": "rig"}}],
            "current-context": "rig",
        }
        path = pathlib.Path(os.environ["KUBECONFIG"])
        path.touch(0o600)
        path.write_text(json.dumps(config))
