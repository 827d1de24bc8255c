"""Scripts that meet an operator's cluster: one in an upgrade, or behind a check of its health."""

import contextlib
import json
import subprocess
from pathlib import Path

import evershard as es
from corpus import Correction, program
from corpus.parts import BATCHES, new_model, open_run, train
from corpus.script import CALM, eventually
from evershard.local import find_binary, free_ports


@contextlib.contextmanager
def not_yet_raised(script, version):
    """A server of this release, in a cluster of an older version."""
    port = free_ports(2)
    url = f"http://127.0.0.1:{port}"
    flags = ["--node-id=1", f"--data={script.scratch / 'node'}", f"--listen=127.0.0.1:{port}", *CALM]
    with subprocess.Popen([find_binary(), "server", *flags, f"--http=127.0.0.1:{port + 1}"]) as server:
        try:
            words = ["cluster", "init", "--shards=1", "--replicas=1", f"--cluster-version={version}", f"--node=1={url}"]
            init = [Path(find_binary()).with_name("evershardctl"), *words]
            assert eventually(lambda: subprocess.run(init, timeout=60).returncode == 0)
            with es.connect(url) as cluster:
                yield cluster
        finally:
            server.kill()


@program(
    quick=["another"],
    each={"another": {"again": {"lease": 25}}, "same": {"again": {"lease": 15}}, "none": {"again": {}}},
    since="0.7.0",
    corrections=[Correction("0.8.0", "fresh=True with another lease raised the cluster version", only=("another",))],
)
def starts_afresh_with_a_lease_during_an_upgrade(script, again):
    with not_yet_raised(script, 12) as cluster:
        for options in ({"lease": 15}, {"fresh": True, **again}):
            with open_run(script, cluster=cluster, **options) as run:
                train(run, 1)
        status = json.loads(script.ctl("--output=json", "status", cluster=cluster).stdout)
        script.expect("cluster version", status["cluster"]["cluster_version"], 12)
        # Release 0.7.0 does not show it.
        if (lease := cluster.jobs()[0].get("lease")) and again:
            script.require(lease == again["lease"], f"the lease is {lease}")
        script.expect("steps", run.step, len(BATCHES))


@program(each={"zero": {"lease": 0}, "huge": {"lease": 1e9}})
def keeps_its_run_if_a_fresh_start_has_a_bad_lease(script, lease):
    with open_run(script) as run:
        train(run, 1)
    try:
        open_run(script, fresh=True, lease=lease)
    except (es.InvalidArgument, ValueError):
        script.expect_stored(new_model(), like=run.materialize())
    else:
        script.require(False, "the lease was accepted")


@program(corrections=[Correction("0.7.0", "a stopped script that had failed three times degraded the cluster")])
def is_repaired_behind_a_check_of_health(script):
    with es.local(1, 1, durability="memory", server_args=CALM) as cluster:
        for _ in range(3):
            with contextlib.suppress(KeyError), open_run(script, cluster=cluster) as run:
                for _ in run.batches(BATCHES):
                    raise KeyError("label")
        with es.connect(cluster.endpoints, namespace="others") as others:
            # Releases that know of crash loops name them after a moment.
            eventually(lambda: "crash" in script.ctl("health", cluster=cluster).stdout, 5)
            script.expect("health", script.ctl("health", cluster=others).returncode, 0)
        with open_run(script, cluster=cluster) as run:
            train(run, 1)
        script.expect("steps", run.step, len(BATCHES))
