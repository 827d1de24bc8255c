"""What the trainers' chart renders and refuses, without a cluster."""

import json

import pytest
from rendering import render
from support import CHART, run

JOB_CHART = CHART.with_name("evershard-job")
REQUIRED = '--set-json=image="trainer:1",command=["train.py"]'
TEMPLATE = ("helm", "template", "ranking", JOB_CHART, "--namespace=ml", REQUIRED)


def job(**values):
    flags = [f"--set-json={key}={json.dumps(value)}" for key, value in values.items()]
    return render(*flags, template=TEMPLATE)["Job/ranking"]["spec"]


def container(**values):
    return job(**values)["template"]["spec"]["containers"][0]


def test_lint_passes():
    run("helm", "lint", "--strict", JOB_CHART, REQUIRED, "--kube-version=1.31.0")


def test_spares_are_pods_but_not_hosts():
    spec = job(hosts=4, ranksPerHost=8, spares=2, resources={"limits": {"nvidia.com/gpu": 8}})
    (torchrun,) = spec["template"]["spec"]["containers"]
    assert spec["parallelism"] == 6
    assert {"--nnodes=4", "--nproc-per-node=8"} <= set(torchrun["command"])
    assert torchrun["resources"] == {"limits": {"nvidia.com/gpu": 8}}


@pytest.mark.parametrize(("hosts", "replacements"), [(1, 0), (3, 20), (1000, 98)])
def test_a_job_that_has_used_every_replacement_can_still_succeed(hosts, replacements):
    """Kubernetes fails a Job with a failed index as soon as all of its indexes have ended."""
    spec = job(hosts=hosts, maxReplacements=replacements)
    (rule,) = spec["successPolicy"]["rules"]
    assert spec["maxFailedIndexes"] == hosts * replacements
    most_successes = rule["succeededCount"] - 1 + spec["parallelism"]
    assert spec["maxFailedIndexes"] + most_successes < spec["completions"] <= 100_000


@pytest.mark.parametrize(
    ("command", "is_script"),
    [(["train.py", "--m", "yes"], True), (["python", "-c", "print('a: b') # {{ c }}\n"], False)],
)
def test_the_command_reaches_torchrun_as_written(command, is_script):
    torchrun = container(command=command)
    assert torchrun["args"] == command and torchrun["command"][-1] == "--"
    assert ("--no-python" in torchrun["command"]) != is_script


def test_a_variable_replaces_the_default():
    """Helm 4 refuses a list that has a name twice."""
    variables = container(env=[{"name": "HOME", "value": "/work"}])["env"]
    assert [one["value"] for one in variables if one["name"] == "HOME"] == ["/work"]
    assert {"name": "EVERSHARD_ENDPOINTS", "value": "https://evershard-client.ml.svc.cluster.local:7400"} in variables


def test_torchrun_leaves_its_ranks_the_grace_period():
    variables = container(terminationGracePeriodSeconds=120)["env"]
    assert {"name": "TORCH_ELASTIC_SHUTDOWN_TIMEOUT", "value": "120"} in variables


def test_with_spares_only_a_pod_that_has_run_uses_a_replacement():
    spec = job(spares=1)
    assert spec["backoffLimitPerIndex"] > 1000 and spec["podReplacementPolicy"] == "Failed"
    assert [rule["action"] for rule in spec["podFailurePolicy"]["rules"]] == ["FailIndex"] * 2
    assert "podFailurePolicy" not in job() and job()["podReplacementPolicy"] == "TerminatingOrFailed"


def test_a_pod_takes_what_gpu_clusters_need_and_keeps_the_rest():
    sidecar = {"name": "network", "image": "network:1", "restartPolicy": "Always"}
    capable = {"name": "torchrun", "securityContext": {"capabilities": {"add": ["IPC_LOCK"]}}}
    plain = {"hostNetwork": True, "schedulerName": "volcano", "shareProcessNamespace": False}
    plain["initContainers"] = [sidecar]
    volume = {"name": "devices", "hostPath": {"path": "/dev/infiniband"}}
    ids = {"runAsUser": 1000660000}
    changed = job(podSpec={**plain, "containers": [capable], "volumes": [volume], "securityContext": ids})
    expected = job()["template"]["spec"]
    (torchrun,) = expected["containers"]
    assert torchrun["securityContext"] == {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}}
    assert expected["securityContext"]["runAsNonRoot"] and not {"hostNetwork", "dnsPolicy"} & expected.keys()
    torchrun["securityContext"]["capabilities"]["add"] = ["IPC_LOCK"]
    expected["volumes"].append(volume)
    expected["securityContext"] |= ids
    assert changed["template"]["spec"] == {**expected, **plain, "dnsPolicy": "ClusterFirstWithHostNet"}


@pytest.mark.parametrize(
    ("setting", "named"),
    [
        ("image=", "image"),
        ("command=null", "command"),
        ("command={torchrun,train.py}", "leave out torchrun"),
        ("command={python,-m,torch.distributed.run,train.py}", "leave out torchrun"),
        ("hosts=0", "hosts"),
        ("spare=1", "spare"),
        ("hosts=1000,maxReplacements=99", "Kubernetes allows 98"),
        ("torchrunArgs={--rdzv_conf=launch=1}", "--rdzv_conf"),
        ("torchrunArgs={--node-rank=0}", "--node-rank"),
        ("env[0].name=JOB_UID", "JOB_UID"),
        ("env[0].name=EVERSHARD_ENDPOINTS", "`endpoints`"),
    ],
)
def test_a_wrong_value_is_refused_by_name(setting, named):
    done = run(*TEMPLATE, f"--set={setting}", check=False)
    assert done.returncode != 0 and named in done.stderr


def test_a_release_with_a_dot_is_refused():
    done = run("helm", "template", "ranking-v1.2", JOB_CHART, REQUIRED, check=False)
    assert done.returncode != 0 and "DNS label" in done.stderr and "ranking-v1-2" in done.stderr
