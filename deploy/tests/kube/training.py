"""A release of the trainers' chart that runs scripts/train.py, from the manual's values and commands."""

import itertools
import time

from support import run, wait_for

from . import manual
from .rig import images
from .rig.cluster import has_condition

#: The release in the manual.
RELEASE = "ranking"


class Training:
    """Two hosts with one rank each, and a spare. `name` names the run."""

    def __init__(self, cluster, reader, shared, name):
        self._cluster = cluster
        self._reader = reader
        self._name = name
        self.files = shared / name
        self.files.mkdir()
        self.files.chmod(0o777)

    def install(self, **changes):
        values = {
            "image": images.WORKER,
            "command": ["python", "/opt/evershard/train.py", self._name],
            "hosts": 2,
            "ranksPerHost": 1,
            "spares": 1,
            "resources": {"requests": {"cpu": "250m"}, "limits": {"memory": "1Gi"}},
            "env": [{"name": "POD", "valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}}],
            "extraVolumes": [{"name": "shared", "persistentVolumeClaim": {"claimName": "shared"}}],
            "extraVolumeMounts": [{"name": "shared", "mountPath": "/shared"}],
        }
        self._reader.write_values(f"{RELEASE}.yaml", manual.block("ranksPerHost"), **(values | changes))
        assert "PodSecurity" not in self._reader.shell(manual.block(f"helm install {RELEASE}")).stderr

    def uninstall(self):
        run("helm", "uninstall", RELEASE, "--ignore-not-found")
        run("kubectl", "delete", "pods", f"--selector=job-name={RELEASE}", "--force")

    def pods(self, phase):
        """The pods in this phase that are not being deleted."""
        pods = self._cluster.pods(name="evershard-job", instance=RELEASE)
        kept = [name for name, pod in pods.items() if "deletionTimestamp" not in pod["metadata"]]
        return [name for name in kept if pods[name]["status"]["phase"] == phase]

    def pod_of(self, rank):
        return (self.files / f"rank-{rank}").read_text()

    def has(self, condition):
        return has_condition(self._cluster.items("jobs")[RELEASE], condition)

    def steps(self):
        """The number and time of each step so far."""
        log = self.files / "steps"
        lines = log.read_text().split("\n")[:-1] if log.exists() else []
        return [(int(step), float(ended)) for step, ended in map(str.split, lines)]

    def wait(self, what, condition):
        def is_met():
            assert not self.has("FailureTarget")
            return condition()

        return wait_for(what, is_met, 400)

    def wait_for_steps(self, count=3):
        target = len(self.steps()) + count
        self.wait(f"{count} more steps", lambda: len(self.steps()) >= target)

    def wait_for_a_spare(self):
        def has_spare():
            others = set(self.pods("Running")) - {self.pod_of(0), self.pod_of(1)}
            return any("waits as a spare" in self._cluster.log(pod) for pod in others)

        self.wait("a spare", has_spare)

    def cost_of(self, fault):
        """The longest time between two steps, from `fault` until new ranks have made three steps."""
        first = len(self.steps()) - 1
        began = time.time()
        fault()
        self.wait("new ranks", lambda: (self.files / "rank-0").stat().st_mtime > began)
        self.wait_for_steps()
        return max(after[1] - before[1] for before, after in itertools.pairwise(self.steps()[first:]))

    def end_at(self, step):
        (self.files / "last.new").write_text(str(step))
        (self.files / "last.new").rename(self.files / "last")

    def end_soon(self):
        self.end_at(self.steps()[-1][0] + 20)

    def weights(self):
        """Waits for the Job's success, and returns the last step and the model's digest."""
        self.wait("the Job's success", lambda: self.has("SuccessCriteriaMet"))
        self._reader.shell(manual.block("kubectl wait"))
        step, digest = (self.files / "weights").read_text().split()
        return int(step), digest
