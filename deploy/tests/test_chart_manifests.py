"""How the rendered objects follow the values and the Kubernetes version."""

from __future__ import annotations

import json
import pathlib
import re
from typing import Any

import pytest
from rendering import POD_FLAGS, TEMPLATE, Objects, render, settings_map
from support import BIN, CHART, ROOT, run


def pod(objects: Objects) -> Any:
    return objects["StatefulSet/es"]["spec"]["template"]["spec"]


def container(objects: Objects) -> Any:
    return pod(objects)["containers"][0]


def threads(directory: pathlib.Path, values: str, *environment: str) -> list[int | None]:
    """The apply, read and runtime threads that the pod's command gives the server. None is the server's default."""
    objects = render(f"--set={values}")
    stub = directory / "evershard"
    stub.write_text('#!/bin/sh\necho "${TOKIO_WORKER_THREADS:-}"\n')
    stub.chmod(0o755)
    variables = [f"PATH={directory}:/usr/bin:/bin", "POD_NAME=es-0", "DOMAIN=es", "ZONE=", *environment]
    runtime = run("env", "-i", *variables, *container(objects)["command"]).stdout.strip()
    settings = dict(re.findall(r"(?m)^(\w+) = (.*)", settings_map(objects)["data"]["evershard.toml"]))
    return [int(n) if n else None for n in (settings.get("apply_threads"), settings.get("read_threads"), runtime)]


@pytest.mark.parametrize(
    ("values", "expected"),
    [
        ("nodes=3", [2, 2, 1]),
        ("resources.requests.cpu=250m", [2, 2, 1]),
        ("resources.requests.cpu=16", [8, 8, 8]),
        ("resources.requests.cpu=6.5", [3, 3, 4]),
        ("resources.requests.cpu=12000m", [6, 6, 6]),
        ("resources.requests.cpu=600", [256, 256, 300]),
        ("resources.requests.cpu=16,config.read_threads=3", [8, 3, 8]),
        ("resources.limits.cpu=16", [None, None, None]),
        ("resources.requests.cpu=0", [None, None, None]),
        ("resources.requests=null", [None, None, None]),
        ("resources=null", [None, None, None]),
    ],
)
def test_threads_follow_the_cpu_request(tmp_path: pathlib.Path, values: str, expected: list[int | None]) -> None:
    assert threads(tmp_path, values) == expected


def test_the_environment_still_sets_the_runtime_threads(tmp_path: pathlib.Path) -> None:
    assert threads(tmp_path, "nodes=3", "TOKIO_WORKER_THREADS=5") == [2, 2, 5]


@pytest.mark.parametrize(("cpu", "pool", "mebibytes"), [(3, 2, 8), (4, 2, 16), (90, 45, 16)])
def test_the_server_accepts_the_settings_for_a_request(
    tmp_path: pathlib.Path, cpu: int, pool: int, mebibytes: int
) -> None:
    config = tmp_path / "evershard.toml"
    config.write_text(settings_map(render(f"--set=resources.requests.cpu={cpu}"))["data"]["evershard.toml"])
    flags = ["--config", config, *POD_FLAGS, "--print-config"]
    printed = run(BIN / "evershard", "server", *flags).stdout.splitlines()
    assert f"apply_threads = {pool}" in printed and f"read_threads = {pool}" in printed
    assert f"snapshot_busy_bytes_per_second = {mebibytes << 20}" in printed


@pytest.mark.parametrize(("version", "delay"), [("1.27.0", 45), ("1.33.5-gke.100", 45), ("1.34.0-eks-1", 0)])
def test_readiness_provides_the_pause_where_kubernetes_ignores_it(version: str, delay: int) -> None:
    objects = render(f"--kube-version={version}", "--set=minReadySeconds=45")
    assert container(objects)["readinessProbe"].get("initialDelaySeconds", 0) == delay
    assert objects["StatefulSet/es"]["spec"]["minReadySeconds"] == 45


def test_every_service_port_declares_tls() -> None:
    objects = render()
    for name in ("Service/es", "Service/es-client"):
        ports = objects[name]["spec"]["ports"]
        assert {port["name"]: port.get("appProtocol") for port in ports} == {"grpc": "tls", "http": "tls"}


def test_pod_labels_reach_the_pods_but_not_the_selector() -> None:
    spec = render('--set-json=podLabels={"azure.workload.identity/use": "true"}')["StatefulSet/es"]["spec"]
    selector = render()["StatefulSet/es"]["spec"]["selector"]
    assert spec["selector"] == selector
    assert spec["template"]["metadata"]["labels"] == selector["matchLabels"] | {"azure.workload.identity/use": "true"}


def test_a_pod_label_of_the_selector_is_refused() -> None:
    done = run(*TEMPLATE, '--set-json=podLabels={"app.kubernetes.io/name": "other"}', check=False)
    assert "app.kubernetes.io/name is set by the chart" in done.stderr


def test_the_values_of_an_older_chart_are_enough() -> None:
    """With `--reuse-values`, Helm does not add the defaults of newer values."""
    newer = "podLabels removedNodes monitoring checkpointClaim imagePullPolicy service test affinity env"
    nulls = [f"--set={key}=null" for key in [*newer.split(), "podSecurityContext", "assignedIds"]]
    assert render(*nulls) == render()


@pytest.mark.parametrize(
    ("values", "seconds"),
    [
        ("nodes=3", 60),
        ("config.stop_wait_seconds=0", 60),
        ("config.stop_wait_seconds=25", 60),
        ("config.stop_wait_seconds=90", 125),
        ("config.stop_flush_seconds=300", 330),
        ("config.stop_wait_seconds=0,config.stop_flush_seconds=300", 310),
        ("config.stop_wait_seconds=90,config.durability=memory", 103),
    ],
)
def test_the_grace_period_covers_the_server_s_stop(values: str, seconds: int) -> None:
    assert pod(render(f"--set={values}"))["terminationGracePeriodSeconds"] == seconds


def test_the_grace_period_assumes_the_server_s_defaults() -> None:
    printed = run(BIN / "evershard", "server", "--print-config").stdout.splitlines()
    assert {"stop_wait_seconds = 20", "stop_flush_seconds = 25"} <= set(printed)


@pytest.mark.parametrize(
    ("values", "ids"),
    [
        ("nodes=3", [10001, 10001, 10001]),
        ("podSecurityContext.runAsUser=700000,podSecurityContext.fsGroup=0", [700000, 10001, 0]),
        ("assignedIds=true", [None, None, None]),
    ],
)
def test_every_pod_gets_the_user_ids_and_the_pull_policy(values: str, ids: list[int | None]) -> None:
    objects = render(f"--set=example.image=worker:1,imagePullPolicy=Never,{values}")
    for spec in (pod(objects), objects["Job/es-example"]["spec"]["template"]["spec"], objects["Pod/es-test"]["spec"]):
        assert [spec["securityContext"].get(key) for key in ("runAsUser", "runAsGroup", "fsGroup")] == ids
        assert spec["securityContext"]["runAsNonRoot"] and spec["containers"][0]["imagePullPolicy"] == "Never"


def test_an_affinity_adds_to_one_node_per_machine() -> None:
    required = "requiredDuringSchedulingIgnoredDuringExecution"
    affinity = {"nodeAffinity": {required: {}}, "podAntiAffinity": {required: [{"topologyKey": "rack"}]}}
    flag = f"--set-json=affinity={json.dumps(affinity)}"
    assert pod(render(flag, "--set=oneNodePerMachine=false"))["affinity"] == affinity
    affinity["podAntiAffinity"][required] += pod(render())["affinity"]["podAntiAffinity"][required]
    assert pod(render(flag))["affinity"] == affinity


def test_variables_follow_the_chart_s_own() -> None:
    variable = {"name": "EVERSHARD_LOG", "value": "a: {b} # c"}
    variables = container(render(f"--set-json=env=[{json.dumps(variable)}]"))["env"]
    assert variables == [*container(render())["env"], variable]


def test_only_the_clients_service_changes_its_type() -> None:
    objects = render("--set=service.type=LoadBalancer,service.annotations.internal=yes")
    service = objects["Service/es-client"]
    assert service["spec"]["type"] == "LoadBalancer" and service["metadata"]["annotations"] == {"internal": "yes"}
    assert objects["Service/es"] == render()["Service/es"]


def test_no_service_selects_the_test_s_pod() -> None:
    objects = render()
    assert not objects["Service/es"]["spec"]["selector"].items() <= objects["Pod/es-test"]["metadata"]["labels"].items()


@pytest.mark.parametrize(
    ("values", "target"),
    [
        ("nodes=3", None),
        ("checkpointClaim=shared", "file:///checkpoints"),
        ("checkpointClaim=shared,checkpointPrefixes={file:///checkpoints-2}", None),
        ("checkpointPrefixes={file:///checkpoints,s3://bucket/models/}", "s3://bucket/models"),
        ("extraVolumeMounts[0].mountPath=/checkpoints/nfs", "file:///checkpoints/nfs"),
        ("extraVolumeMounts[0].mountPath=/checkpoints,extraVolumeMounts[0].readOnly=true", None),
    ],
)
def test_the_notes_and_the_example_use_a_writable_target(values: str, target: str | None) -> None:
    flag = f"--set=image=server:1,example.image=worker:1,{values}"
    notes = run("helm", "install", "es", CHART, "--dry-run=client", flag).stdout.split("NOTES:")[1]
    assert (f"written under {target}." if target else "checkpoints will fail") in notes
    assert ("no recovery points" in notes) == (target is None)
    found = re.findall(r'checkpoint_target = \\"(\S+)/recovery-points', json.dumps(render(flag)))
    assert found == ([target] if target else [])
    command = render(flag)["Job/es-example"]["spec"]["template"]["spec"]["containers"][0]["command"]
    assert re.findall(r"--checkpoints=(\S+)/example", " ".join(command)) == ([target] if target else [])


def test_the_monitor_selects_the_pods_and_has_every_alert() -> None:
    objects = render("--set=monitoring.podMonitor=true,monitoring.alerts=true,monitoring.labels.release=prometheus")
    monitor, rules = objects.pop("PodMonitor/es"), objects.pop("PrometheusRule/es")
    assert objects == render()
    assert monitor["metadata"]["labels"]["release"] == rules["metadata"]["labels"]["release"] == "prometheus"
    assert monitor["spec"]["selector"] == objects["StatefulSet/es"]["spec"]["selector"]
    (endpoint,) = monitor["spec"]["podMetricsEndpoints"]
    assert {"name": endpoint["port"], "containerPort": 7401} in container(objects)["ports"]
    assert {"job", "cluster"} <= {rule["targetLabel"] for rule in endpoint["relabelings"]}
    alerts = [rule["alert"] for group in rules["spec"]["groups"] for rule in group["rules"] if "alert" in rule]
    assert alerts == re.findall(r"- alert: (\w+)", (ROOT / "deploy/monitoring/alerts.yml").read_text())
