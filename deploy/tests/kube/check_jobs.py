"""Jobs of the trainers' chart end by themselves, with the bits of an undisturbed run. `-s` shows the stalls."""

import itertools
import os

import pytest
from support import run, wait_for

from . import manual
from .training import Training

#: A kill repeats the span in training and the one in its commit. Each lasts a second, or more on a busy machine.
REPEATED_STEPS_MAX = 10


@pytest.fixture
def new_training(cluster, reader, servers, shared):
    made = []

    def new(name):
        if made:
            made[-1].uninstall()
        made.append(Training(cluster, reader, shared, name))
        return made[-1]

    yield new
    cluster.power_on_all()
    run("kubectl", "uncordon", *cluster.machines)
    made[-1].uninstall()
    servers.wait_ready()


@pytest.fixture
def assert_undisturbed(cluster, new_training):
    def check(training):
        step, digest = training.weights()
        steps = [number for number, _ in training.steps()]
        assert all(last - resumed < REPEATED_STEPS_MAX for last, resumed in itertools.pairwise(steps)), steps
        # Kubernetes may not have noticed a lost machine yet. A pod that it puts there keeps a Job from completing.
        cluster.power_on_all()
        undisturbed = new_training(f"{training.files.name}-undisturbed")
        undisturbed.end_at(step)
        undisturbed.install(spares=0)
        assert undisturbed.weights() == (step, digest)
        undisturbed.wait("the Job to complete", lambda: undisturbed.has("Complete"))
        assert "exported" in cluster.log(undisturbed.pod_of(0))

    return check


def survive(training, what, fault):
    training.wait_for_a_spare()
    seconds = training.cost_of(fault)
    print(f"\n{what}: {seconds:.1f} s, at a load of {os.getloadavg()[0]:.1f}", flush=True)


def test_an_eviction_preemptions_and_a_lost_machine(cluster, servers, new_training, assert_undisturbed):
    def preempt():
        run("kubectl", "delete", "pods", "--wait=false", *training.pods("Running"))

    def assert_apart():
        training.wait_for_a_spare()
        assert len({cluster.machine_of(pod) for pod in training.pods("Running")}) == 3

    def lose_a_host_and_a_server():
        with_servers = {cluster.machine_of(pod) for pod in servers.pods()}
        hosts = [cluster.machine_of(training.pod_of(rank)) for rank in (0, 1)]
        next(machine for machine in hosts if machine in with_servers).power_off()

    training = new_training("costs")
    training.install()
    training.wait_for_steps()
    survive(training, "an eviction", lambda: cluster.evict(training.pod_of(0)))
    survive(training, "a preemption of all pods", preempt)
    assert_apart()
    survive(training, "a second preemption", preempt)
    assert_apart()
    survive(training, "a machine with a host and a server loses power", lose_a_host_and_a_server)
    training.end_soon()
    # The machine stays off, and nothing taints it.
    assert_undisturbed(training)


def test_kills_for_memory_and_a_drain(cluster, reader, new_training, assert_undisturbed):
    def drain():
        machine = cluster.machine_of(training.pod_of(1)).name
        reader.shell(manual.inline("kubectl drain").replace("MACHINE", machine))

    training = new_training("kills")
    training.install()
    training.wait_for_steps()
    survive(training, "a rank exceeds the memory limit", (training.files / "oversize").touch)
    survive(training, "a container is killed", lambda: cluster.kill(training.pod_of(0)))
    survive(training, "a drain", drain)
    training.end_soon()
    assert_undisturbed(training)


def test_an_eviction_during_the_export(new_training, assert_undisturbed):
    training = new_training("export")
    (training.files / "hold").touch()
    training.end_at(5)
    training.install()
    training.wait("the export", (training.files / "exporting").exists)
    exporter = training.pod_of(0)
    run("kubectl", "delete", "pod", exporter)
    assert not (training.files / "weights").exists() and not training.has("SuccessCriteriaMet")
    (training.files / "hold").unlink()
    assert_undisturbed(training)


def test_without_a_spare_the_pod_of_a_lost_machine_is_replaced(cluster, new_training):
    training = new_training("no-spare")
    training.install(spares=0)
    training.wait_for_steps()
    seconds = training.cost_of(cluster.machine_of(training.pod_of(0)).power_off)
    print(f"\na lost machine without a spare: {seconds:.1f} s")
    training.end_soon()
    training.weights()
    # Kubernetes waits for the pod of the lost machine before it sets the last condition.
    assert not training.has("Complete")
    cluster.power_on_all()
    training.wait("the Job to complete", lambda: training.has("Complete"))


def test_pods_that_their_machine_rejects_use_no_replacement(cluster, new_training):
    """These bypass the scheduler, and the kubelet then finds that its machine lacks their label."""
    training = new_training("rejected")
    rejected = {"nodeName": next(iter(cluster.machines)), "nodeSelector": {"gpus": "working"}}
    training.install(hosts=1, maxReplacements=0, podSpec=rejected)
    training.wait("a third attempt of each pod", lambda: len(training.pods("Failed")) >= 6)
    assert not cluster.items("jobs")["ranking"]["status"].get("failedIndexes")


def test_a_script_that_always_fails_fails_the_job(cluster, new_training):
    training = new_training("failing")
    training.install(command=["python", "-c", "import missing_module"], maxRestarts=1, maxReplacements=1)
    wait_for("the Job to fail", lambda: training.has("Failed"), 400)
    assert any("No module named 'missing_module'" in cluster.log(pod) for pod in training.pods("Failed"))


def test_the_manual_s_values_run_the_example(cluster, reader, servers):
    """It has fewer ranks and no GPUs, for this host."""
    reader.write_values("ranking.yaml", manual.block("ranksPerHost"), ranksPerHost=1, resources={})
    try:
        reader.shell(manual.block("helm install ranking"))
        log = reader.shell(manual.block("kubectl wait")).stdout
    finally:
        run("helm", "uninstall", "ranking")
    assert float(log.split("largest difference from plain PyTorch:")[1].split()[0]) < 1e-4
