"""One release of the servers' chart through the manual's procedures."""

import shutil
import ssl
import subprocess
import time

import pytest
from support import request, run, wait_for

import evershard as es

from . import manual
from .counter import Counter
from .rig import images
from .rig.cluster import ZONES, has_condition
from .servers import DOMAIN, VALUES


def test_the_first_start_forms_one_cluster_across_the_zones(servers):
    servers.assert_intact()
    placed = [ZONES[pod["spec"]["nodeName"]] for _, pod in sorted(servers.pods().items())]
    assert sorted(placed) == ["a", "b", "c"] and servers.zones() == placed


def test_the_cluster_is_secured(cluster, servers):
    assert servers.dashboard(0, token=None)[0] == 401
    assert request(f"evershard-0.{DOMAIN}", 7401, "/api/cluster")[0] != 200
    with servers.connect() as connection, pytest.raises(es.EvershardError, match="checkpoint_prefixes"):
        connection.checkpoint("file:///var/lib/evershard/elsewhere", "first")
    stored = {key for secret in cluster.items("secrets").values() for key in secret["data"]}
    assert stored == {"tls.crt", "tls.key", "ca.crt", "access.toml", "token", "release"}


def test_the_dashboard_s_port_is_forwarded(servers):
    forwarder = subprocess.Popen(manual.inline("port-forward").split())
    try:
        wait_for("the forwarded port", lambda: request("127.0.0.1", 7401, "/readyz")[0] == 200)
    finally:
        forwarder.kill()
        forwarder.wait(30)


def test_helm_test_finds_a_claim_that_only_root_can_write(cluster, reader, servers):
    (cluster.scratch / "checkpoints").chmod(0o755)
    done = reader.shell("helm test evershard --logs", check=False)
    (cluster.scratch / "checkpoints").chmod(0o777)
    assert done.returncode and "cannot write to checkpointClaim" in done.stdout


def test_the_example_completes_after_an_eviction_as_it_starts(cluster, reader, servers):
    def containers():
        pods = {name: pod for name, pod in cluster.items("pods").items() if name.startswith("evershard-example")}
        return {name: one["state"] for name, pod in pods.items() for one in pod["status"].get("containerStatuses", [])}

    values = f"example.image={images.WORKER},example.steps=20,example.workers=1"
    template = "helm template evershard deploy/helm/evershard --values evershard.yaml"
    reader.shell(f"{template} --set {values} --show-only templates/example-job.yaml | kubectl apply -f -")
    (first,) = wait_for("its pod", lambda: [name for name, state in containers().items() if "running" in state])
    assert cluster.evict(first) == 201
    wait_for("the Job", lambda: has_condition(cluster.items("jobs")["evershard-example"], "Complete"), 300)
    (second,) = containers().keys() - {first}
    assert "rank 0 starts at step 0" in cluster.log(second)
    run("kubectl", "delete", "job", "evershard-example")


def test_ctl_and_pushes_work_while_the_first_machine_is_off(cluster, reader, servers):
    def health():
        return reader.shell("ctl health", check=False).stdout

    with servers.pushing():
        cluster.machine_of("evershard-0").power_off()
        pushes = servers.pushes
        wait_for("pushes without the machine", lambda: servers.pushes > pushes + 10)
        assert "degraded" in health()
        wait_for("Kubernetes to notice", lambda: "evershard-0" not in servers.ready())
        assert "degraded" in health()
        cluster.power_on_all()
        servers.wait_ready()
    servers.assert_intact()


def test_a_full_restart_becomes_ready(servers):
    run("kubectl", "delete", "pods", *servers.pods())
    servers.assert_intact()


def test_node_1_with_an_empty_disk_joins_even_if_it_starts_first(cluster, reader, servers):
    others = [cluster.machine_of(pod) for pod in ("evershard-1", "evershard-2")]
    disk = cluster.items("persistentvolumeclaims")["data-evershard-0"]["spec"]["volumeName"]
    for machine in others:
        machine.power_off()
    reader.shell(manual.inline("kubectl delete pvc"))
    run("kubectl", "delete", "pod", "evershard-0")

    def has_started():
        statuses = servers.pods().get("evershard-0", {}).get("status", {}).get("containerStatuses", [])
        return any(status["started"] for status in statuses)

    wait_for("node 1 alone", has_started, 180)
    assert cluster.items("persistentvolumeclaims")["data-evershard-0"]["spec"]["volumeName"] != disk
    time.sleep(10)  # A chance to form a second cluster.
    assert "evershard-0" not in servers.ready()
    cluster.power_on_all()
    servers.assert_intact()


def test_the_budget_allows_one_eviction_at_a_time(cluster, servers):
    wait_for("the first eviction", lambda: cluster.evict("evershard-2") == 201)
    assert cluster.evict("evershard-1") == 429
    servers.assert_intact()


def test_a_changed_setting_restarts_one_pod_at_a_time(servers):
    before = servers.uids()
    with servers.pushing():
        servers.upgrade(config=VALUES["config"] | {"stop_wait_seconds": 90}, zones=["east", "west", "north", "south"])
        servers.wait_replaced(before)
    servers.assert_intact()
    assert servers.zones() == ["east", "west", "north"]


def test_a_misspelled_setting_spares_the_old_pods_and_is_rolled_back(cluster, reader, servers):
    config = servers.values["config"]
    servers.upgrade(config=config | {"memory_budgett": "1GiB"})
    wait_for("the first new pod to fail", lambda: "memory_budgett" in cluster.log("evershard-2"), 180)
    cluster.kill("evershard-0")
    wait_for("the kill to show", lambda: servers.pods()["evershard-0"]["status"]["containerStatuses"][0]["lastState"])
    wait_for("the old container", lambda: "evershard-0" in servers.ready())
    reader.shell(manual.inline("helm rollback evershard"))
    servers.set_values(config=config)
    run("kubectl", "delete", "pod", "evershard-2", "--ignore-not-found")
    servers.assert_intact()


def test_secrets_reach_the_pods_without_the_kubelet_s_period(reader, servers):
    """A kubelet delivers on its own every 60 to 90 s. So two changes within 55 s show that `secret` does."""
    before = servers.uids()
    apply = 'secret evershard-access --from-file "$certs/access.toml"'
    reader.shell(f'evershardctl certs add-token viewer --role read --dir "$certs"; {apply}')
    token = servers.token("viewer")
    wait_for("the new token", lambda: all(servers.dashboard(n, token)[0] == 200 for n in range(3)), 25)
    reader.shell(f'evershardctl certs revoke-token viewer --dir "$certs"; {apply}')
    wait_for("the revocation", lambda: all(servers.dashboard(n, token)[0] == 401 for n in range(3)), 25)
    assert servers.uids() == before


def test_a_new_ca_disturbs_no_job(cluster, reader, servers, shared):
    old = shutil.copytree(reader.certs, reader.home / "old-certs")
    new = reader.home / "new-certs"
    reader.shell(f'evershardctl certs init --dir {new} --node "$names"')

    def install(issuer, *trusted):
        bundle = "".join((directory / "ca.crt").read_text() for directory in trusted)
        for directory in (reader.certs, reader.certs / DOMAIN):
            (directory / "ca.crt").write_text(bundle)
        for name in ("tls.crt", "tls.key"):
            shutil.copy(issuer / DOMAIN / name, reader.certs / DOMAIN)
        setup = manual.block("kubectl create namespace").splitlines()
        reader.shell("\n".join(line for line in setup if line.startswith("secret ")))
        time.sleep(10)  # As the manual says.

    def served():
        return [ssl.get_server_certificate((f"evershard-{n}.{DOMAIN}", 7401), timeout=30).split() for n in range(3)]

    before = servers.uids()
    counter = Counter(cluster, shared, "new-ca", images.WORKER, rows=100)
    counter.wait_for_steps()
    install(old, old, new)
    install(new, old, new)
    install(new, new)
    shutil.copy(new / "ca.key", reader.certs)
    assert served() == [(new / DOMAIN / "tls.crt").read_text().split()] * 3
    assert servers.uids() == before
    # Open connections would hide a wrong certificate.
    for pod in servers.pods():
        cluster.kill(pod)
    counter.finish()
    servers.assert_intact()


def test_scaling_up_and_down_restarts_no_pod(reader, servers):
    def has_replicas_on_node_4():
        with servers.connect() as connection:
            return any(one["node"] == 4 for shard in connection.routing()["shards"] for one in shard["replicas"])

    before = servers.uids()
    with servers.pushing():
        servers.upgrade(nodes=4)
        servers.wait_ready()
        wait_for("replicas on the new node", has_replicas_on_node_4, 180)
        reader.shell(manual.inline("ctl node remove"))
        servers.upgrade(nodes=3, removedNodes=[4])
        run("kubectl", "delete", "pvc", "data-evershard-3")
    servers.assert_intact()
    assert servers.uids() == before


def test_a_new_install_continues_with_the_old_volumes(reader, servers):
    reader.shell(manual.inline("helm uninstall evershard"))
    wait_for("the pods to go", lambda: not servers.pods(), 180)
    servers.install()
    servers.assert_intact()
