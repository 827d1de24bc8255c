"""One release of the chart through the procedures of docs/operations/kubernetes.md. Each test leaves it healthy."""

import concurrent.futures
import contextlib
import json
import re
import ssl
import threading
import time

import numpy as np
import pytest
from control_plane import NAMESPACE, ZONES
from kubelet import PODS, Kubelet
from support import BIN, CHART, request, run, wait_for

import evershard as es

DOMAIN = f"evershard.{NAMESPACE}.svc.cluster.local"
CLIENT = f"evershard-client.{NAMESPACE}.svc.cluster.local"
NAMES = f"*.{DOMAIN},{CLIENT}"
IDS = np.arange(256)


class Release:
    def __init__(self, api, network, certs):
        self.api, self.certs, self.kubelet = api, certs, Kubelet(api, network)
        self.pods, self.pushes = self.kubelet.pods, 0
        run(BIN / "evershardctl", "certs", "init", "--dir", certs, "--node", NAMES)
        self.apply_secrets()
        values = "--set=image=server:1,minReadySeconds=1,checkpointClaim=checkpoints"
        installed = run("helm", "install", "evershard", CHART, values)
        assert "PodSecurity" not in installed.stderr and NAMES in installed.stdout
        self.wait_ready()
        with self.connect() as cluster:
            self.id = cluster.routing()["cluster_id"]
            cluster.create_table("count", dim=1, optimizer=es.SGD(lr=1.0), initializer=es.Zeros())

    def apply_secrets(self):
        secrets = {
            "evershard-tls": [self.certs / DOMAIN],
            "evershard-access": [self.certs / "access.toml"],
            "evershard-train": [self.certs / "ca.crt", f"token={self.certs}/train.token"],
        }
        for name, files in secrets.items():
            sources = [f"--from-file={file}" for file in files]
            secret = run("kubectl", "create", "secret", "generic", name, *sources, "--dry-run=client", "-o=yaml")
            run("kubectl", "apply", "--server-side", "-f", "-", stdin=secret.stdout)

    def upgrade(self, *settings):
        run("helm", "upgrade", "evershard", CHART, "--reuse-values", *[f"--set={setting}" for setting in settings])

    def connect(self, host=CLIENT):
        credentials = {"tls_ca": str(self.certs / "ca.crt"), "token_file": str(self.certs / "train.token")}
        return es.connect(f"https://{host}:7400", timeout=60, **credentials)

    def ctl(self, *command, check=True):
        credentials = ["--tls-ca", self.certs / "ca.crt", "--token-file", self.certs / "admin.token"]
        return run(BIN / "evershardctl", f"--endpoints=https://{CLIENT}:7400", *credentials, *command, check=check)

    def dashboard(self, ordinal=0, token="read"):
        secret = (self.certs / f"{token}.token").read_text().strip()
        return request(f"evershard-{ordinal}.{DOMAIN}", 7401, "/api/cluster", ca=self.certs / "ca.crt", token=secret)

    def zones(self):
        return [node["zone"] for node in json.loads(self.dashboard()[1])["nodes"]]

    def wait(self, what, condition, seconds=90):
        return wait_for(what, lambda: (self.kubelet.sync(), condition())[1], seconds)

    def servers(self):
        return {name: pod for name, pod in sorted(self.pods.items()) if re.fullmatch(r"evershard-\d+", name)}

    def ready(self):
        return [name for name, pod in self.servers().items() if pod.reported[1] and not pod.is_stopping]

    def addresses(self):
        return {pod.host.ip for pod in self.servers().values()}

    def wait_ready(self, nodes=3):
        self.wait(f"{nodes} ready pods", lambda: len(self.ready()) == len(self.servers()) == nodes)
        self.wait("a healthy cluster", lambda: self.ctl("--timeout=3", "health", check=False).returncode == 0)

    def assert_intact(self, nodes=3):
        """Every pod is in the first cluster, which has each acknowledged push once on equal replicas."""
        self.wait_ready(nodes)
        for name in self.servers():
            with self.connect(f"{name}.{DOMAIN}") as cluster:
                routing = cluster.routing()
                assert routing["cluster_id"] == self.id
                expected = {n + 1: f"https://evershard-{n}.{DOMAIN}:7400" for n in range(nodes)}
                assert {node["id"]: node["address"] for node in routing["nodes"]} == expected
                assert (cluster.table("count").pull(IDS) == -self.pushes).all()
        self.ctl("scrub")

    @contextlib.contextmanager
    def pushing(self):
        """Pushes throughout the block. No push may fail."""
        stop, before = threading.Event(), self.pushes

        def push(table):
            while not stop.wait(0.05):
                table.push(IDS, np.ones((len(IDS), 1)))
                self.pushes += 1

        with self.connect() as cluster, concurrent.futures.ThreadPoolExecutor() as pool:
            pusher = pool.submit(push, cluster.table("count"))
            try:
                self.wait("a first push", lambda: self.pushes > before or pusher.done())
                yield
            finally:
                stop.set()
            pusher.result()


@pytest.fixture(scope="module")
def release(api, network, tmp_path_factory):
    yield Release(api, network, tmp_path_factory.mktemp("operator") / "certs")
    for host in list(network.hosts):
        host.destroy()


def test_the_first_start_forms_one_cluster_across_the_zones(release):
    release.assert_intact()
    placed = [ZONES[pod.spec["nodeName"]] for pod in release.servers().values()]
    assert sorted(placed) == ["a", "b", "c"] and release.zones() == placed


def test_the_namespace_refuses_a_pod_that_is_not_restricted(release):
    refused = run("kubectl", "run", "plain", "--image=server:1", "--dry-run=server", check=False)
    assert "violates PodSecurity" in refused.stderr


def test_the_cluster_is_secured(release):
    assert request(CLIENT, 7401, "/api/cluster", ca=release.certs / "ca.crt")[0] == 401
    assert request(CLIENT, 7401, "/api/cluster")[0] != 200
    with release.connect() as cluster, pytest.raises(es.EvershardError, match="checkpoint_prefixes"):
        cluster.checkpoint("file:///var/lib/evershard/elsewhere", "first")
    stored = {key for secret in release.api.items("secrets").values() for key in secret["data"]}
    assert stored == {"tls.crt", "tls.key", "ca.crt", "access.toml", "token", "release"}


def test_the_example_job_survives_a_kill_an_eviction_and_a_lost_machine(release):
    values = "--set=image=server:1,example.image=worker:1,example.steps=400,checkpointClaim=checkpoints"
    job = run("helm", "template", "evershard", CHART, values, "--show-only=templates/example-job.yaml").stdout
    assert "PodSecurity" not in run("kubectl", "apply", "-f", "-", stdin=job).stderr

    def trainer():
        pods = [pod for name, pod in release.pods.items() if "example" in name and not pod.is_stopping]
        assert all(pod.reported[0] != "Failed" for pod in pods), pods[0].host.log.read_text()
        return pods[0] if pods else None

    def clock():
        return max((job["workers"][0]["clock"] for job in cluster.jobs()), default=0)

    def train_until(step):
        release.wait(f"step {step}", lambda: trainer() and clock() >= step, 240)
        return trainer(), clock()

    def first_step(pod):
        return int(re.findall(r"rank 0 starts at step (\d+)", pod.host.log.read_text())[-1])

    with release.connect() as cluster:
        pod, killed_at = train_until(10)
        pod.kill_and_restart()
        pod, evicted_at = train_until(clock() + 10)
        assert first_step(pod) >= killed_at
        run("kubectl", "delete", "pod", pod.host.name, "--wait=false")
        release.wait("the pod to stop", lambda: pod.process.poll() is not None)
        pod, _ = train_until(max(clock() + 10, 120))
        assert first_step(pod) >= evicted_at
    release.pods.pop(pod.host.name).host.destroy()
    run("kubectl", "patch", "pod", pod.host.name, "--subresource=status", '--patch={"status": {"phase": "Failed"}}')
    run("kubectl", "delete", "pod", pod.host.name, "--force", "--wait=false")
    release.wait("the job", lambda: trainer() and trainer().reported[0] == "Succeeded", 300)
    log = trainer().host.log.read_text()
    assert first_step(trainer()) >= 50, log
    assert float(re.search(r"largest difference from plain PyTorch: (\S+)", log)[1]) < 1e-4


def test_a_killed_host_returns_under_a_new_address(release):
    before = release.addresses()
    with release.pushing():
        release.kubelet.held = {"evershard-1"}
        release.pods.pop("evershard-1").host.destroy()
        run("kubectl", "delete", "pod", "evershard-1", "--force")
        pushes = release.pushes
        release.wait("pushes without the host", lambda: release.pushes > pushes + 10)
        release.kubelet.held = set()
        release.wait_ready()
    assert len(release.addresses() - before) == 1
    release.assert_intact()


def test_a_full_restart_becomes_ready(release):
    before = release.addresses()
    run("kubectl", "delete", "pods", "-l", "app.kubernetes.io/component=server", "--wait=false")
    release.wait("new pods", lambda: not before & release.addresses())
    release.assert_intact()


def test_node_1_with_an_empty_disk_joins_even_if_it_starts_first(release):
    release.kubelet.held = {"evershard-1", "evershard-2"}
    before, disk = release.addresses(), release.pods["evershard-0"].host.mounts["/var/lib/evershard"]
    run("kubectl", "delete", "pvc", "data-evershard-0", "--wait=false")
    run("kubectl", "delete", "pods", "-l", "app.kubernetes.io/component=server", "--wait=false")
    release.wait("node 1 alone", lambda: len(release.addresses()) == 1 and not before & release.addresses())
    pod, until = release.pods["evershard-0"], time.monotonic() + 10
    assert pod.host.mounts["/var/lib/evershard"] != disk
    release.wait("a chance to form a cluster", lambda: time.monotonic() > until or release.ready())
    assert pod.passes("livenessProbe") and not release.ready()
    release.kubelet.held = set()
    release.assert_intact()


def test_the_budget_allows_one_eviction_at_a_time(release):
    def evict(name):
        eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name}}
        return release.api.call("POST", f"{PODS}/{name}/eviction", eviction)[0]

    before = release.addresses()
    release.wait("the first eviction", lambda: evict("evershard-2") == 201)
    assert evict("evershard-1") == 429
    release.wait("its replacement", lambda: release.addresses() - before)
    release.assert_intact()


def test_a_changed_setting_restarts_one_pod_at_a_time(release):
    before = release.addresses()

    def replaced():
        assert len(release.ready()) >= 2
        return not before & release.addresses() and len(release.ready()) == 3

    with release.pushing():
        release.upgrade("config.memory_budget=256MiB", "zones={east,west,north,south}")
        release.wait("the rolling update", replaced, 180)
    release.assert_intact()
    assert release.zones() == ["east", "west", "north"]


def test_a_misspelled_setting_spares_the_old_pods_and_is_rolled_back(release):
    def has_failed():
        pod = release.pods.get("evershard-2")
        return pod and pod.process.poll() and "memory_budgett" in pod.host.log.read_text()

    release.kubelet.may_fail = True
    release.upgrade("config.memory_budgett=1GiB")
    release.wait("the first new pod to fail", has_failed)
    release.kubelet.may_fail = False
    old = release.pods["evershard-0"]
    old.kill_and_restart()
    release.wait("the old container", lambda: old.passes("readinessProbe"))
    run("helm", "rollback", "evershard")
    run("kubectl", "delete", "pod", "evershard-2", "--wait=false", "--ignore-not-found")
    release.assert_intact()


def test_new_secrets_reach_running_pods(release):
    before = release.addresses()
    run(BIN / "evershardctl", "certs", "issue", "--dir", release.certs, "--node", NAMES)
    run(BIN / "evershardctl", "certs", "add-token", "viewer", "--role=read", "--dir", release.certs)
    certificate = (release.certs / DOMAIN / "tls.crt").read_text().split()

    def served():
        return [ssl.get_server_certificate((ip, 7401), timeout=10).split() == certificate for ip in before]

    assert not any(served()) and release.dashboard(token="viewer")[0] == 401
    with release.pushing():
        release.apply_secrets()
        release.wait("the new certificate", lambda: all(served()))
        release.wait("the new token", lambda: all(release.dashboard(n, "viewer")[0] == 200 for n in range(3)))
    assert release.addresses() == before


def test_scaling_up_and_down_restarts_no_pod(release):
    before = release.addresses()

    def replicas_on_node_4():
        with release.connect() as cluster:
            return any(r["node"] == 4 for shard in cluster.routing()["shards"] for r in shard["replicas"])

    with release.pushing():
        release.upgrade("nodes=4")
        release.wait_ready(4)
        release.wait("replicas on the new node", replicas_on_node_4)
        release.ctl("node", "remove", "4", "--yes")
        release.upgrade("nodes=3", "removedNodes={4}")
        run("kubectl", "delete", "pvc", "data-evershard-3", "--wait=false")
        release.wait_ready()
    release.assert_intact()
    assert release.addresses() == before


def test_a_new_install_continues_with_the_old_volumes(release):
    run("helm", "uninstall", "evershard")
    release.wait("the pods to go", lambda: not release.servers())
    # The example job's schedule still writes to the claim.
    run("helm", "install", "evershard", CHART, "--set=image=server:1,checkpointClaim=checkpoints")
    release.assert_intact()
