"""A pod that runs scripts/count.py. By default it is not restarted, so no call of its client may fail."""

import re

from support import wait_for

from .rig.cluster import NAMESPACE, resource


class Counter:
    def __init__(self, cluster, shared, name, image, rows, restart_policy="Never"):
        self._cluster = cluster
        self._name = name
        self._stop = shared / f"{name}.stop"
        variables = {
            "EVERSHARD_ENDPOINTS": f"https://evershard-client.{NAMESPACE}.svc.cluster.local:7400",
            "EVERSHARD_TLS_CA": "/client/ca.crt",
            "EVERSHARD_TOKEN_FILE": "/client/token",
        }
        container = {
            "name": "count",
            "image": image,
            "command": ["python", "/opt/evershard/count.py", name, str(rows)],
            "env": [{"name": key, "value": value} for key, value in variables.items()],
            "securityContext": {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}},
            "volumeMounts": [{"name": volume, "mountPath": f"/{volume}"} for volume in ("client", "shared")],
        }
        spec = {
            "restartPolicy": restart_policy,
            "enableServiceLinks": False,
            "automountServiceAccountToken": False,
            "securityContext": {"runAsNonRoot": True, "seccompProfile": {"type": "RuntimeDefault"}},
            "containers": [container],
            "volumes": [
                {"name": "client", "secret": {"secretName": "evershard-train"}},
                {"name": "shared", "persistentVolumeClaim": {"claimName": "shared"}},
            ],
        }
        pod = resource("v1", "Pod", name, spec=spec)
        # The manual's `secret` finds the pods by this label.
        pod["metadata"]["labels"] = {"app.kubernetes.io/name": "evershard-job"}
        cluster.apply(pod)

    def _phase(self):
        phase = self._cluster.items("pods")[self._name]["status"]["phase"]
        assert phase != "Failed", self._cluster.log(self._name)
        return phase

    def steps(self):
        self._phase()
        return max(map(int, re.findall(r"(?m)^step (\d+)", self._cluster.log(self._name))), default=0)

    def wait_for_steps(self, count=3):
        target = self.steps() + count
        wait_for(f"step {target} of {self._name}", lambda: self.steps() >= target, 300)

    def finish(self):
        self.wait_for_steps(1)
        self._stop.touch()
        wait_for(f"the end of {self._name}", lambda: self._phase() == "Succeeded", 300)
