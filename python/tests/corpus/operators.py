"""Scripts that change their lease, or run behind an operator's check of health."""

import contextlib

import evershard as es
from corpus import program
from corpus.parts import BATCHES, new_model, open_run, train
from corpus.script import CALM, eventually


@program(
    quick=["another"],
    each={"another": {"again": {"lease": 25}}, "same": {"again": {"lease": 15}}, "none": {"again": {}}},
)
def starts_afresh_with_a_lease(script, again):
    for options in ({"lease": 15}, {"fresh": True, **again}):
        with open_run(script, **options) as run:
            train(run, 1)
    if again:
        script.expect("lease", script.cluster.jobs()[0]["lease"], again["lease"])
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


@program()
def is_repaired_behind_a_check_of_health(script):
    with es.local(1, 1, durability="memory", server_args=CALM) as cluster:
        for _ in range(3):
            with contextlib.suppress(KeyError), open_run(script, cluster=cluster) as run:
                for _ in run.batches(BATCHES):
                    raise KeyError("label")
        with es.connect(cluster.endpoints, namespace="others") as others:
            # The servers name a crash loop after a moment.
            eventually(lambda: "crash" in script.ctl("health", cluster=cluster).stdout, 5)
            script.expect("health", script.ctl("health", cluster=others).returncode, 0)
        with open_run(script, cluster=cluster) as run:
            train(run, 1)
        script.expect("steps", run.step, len(BATCHES))
