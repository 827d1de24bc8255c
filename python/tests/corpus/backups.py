"""Scripts that tidy or check their checkpoints, also just after a restore."""

import shutil

import evershard.torch as est
from corpus import program
from corpus.parts import new_model, open_run, train


def target_of(script):
    return (script.scratch / "checkpoints").as_uri()


def names_at(script):
    return [one["name"] for one in script.cluster.checkpoints(target_of(script))]


def train_and_save(script, epochs):
    """Returns the model after each of these epochs."""
    models = {}
    for epoch in epochs:
        with open_run(script) as run:
            train(run, epoch)
        script.cluster.checkpoint(target_of(script), f"epoch-{epoch}")
        models[epoch] = run.materialize()
    return models


@program(each={"restore": {"reader": "restore"}, "load": {"reader": "load"}, "failed": {"reader": "failed"}})
def deletes_a_checkpoint_that_it_has_just_read(script, reader):
    models = train_and_save(script, [1, 2])
    if reader == "restore":
        script.cluster.restore(target_of(script), "epoch-1")
        script.expect_stored(new_model(), like=models[1])
    elif reader == "load":
        model = est.load(target_of(script), "run", new_model(), checkpoint="epoch-1", namespace=script.namespace)
        script.expect("model", model, models[1])
    else:
        restore = ["checkpoint", "restore", "epoch-1", "--from", target_of(script), "--tables", "missing", "--yes"]
        script.require(script.ctl(*restore).returncode, "a table that does not exist was restored")
    deleted = script.ctl("checkpoint", "delete", "epoch-1", "--from", target_of(script), "--yes")
    script.expect("delete", deleted.returncode, 0)
    script.expect("names", names_at(script), ["epoch-2"])


@program(
    each={
        "no_restore": {"restores": False, "later": [], "left": ["epoch-2", "epoch-3"]},
        # The abandoned checkpoint stays, and does not count.
        "just_after_a_restore": {"restores": True, "later": [], "left": ["epoch-1", "epoch-2", "epoch-3"]},
        "long_after_a_restore": {"restores": True, "later": [4, 5], "left": ["epoch-4", "epoch-5"]},
    },
)
def keeps_its_last_two_checkpoints(script, restores, later, left):
    train_and_save(script, [1, 2, 3])
    if restores:
        script.cluster.restore(target_of(script), "epoch-2")
    train_and_save(script, later)
    pruned = script.ctl("checkpoint", "prune", "--to", target_of(script), "--keep-last=2", "--yes")
    script.expect("prune", pruned.returncode, 0)
    script.expect("names", names_at(script), left)


@program(each={"whole": {"fault": None}, "without_files": {"fault": "files"}, "unknown": {"fault": "name"}})
def verifies_its_checkpoint(script, fault):
    train_and_save(script, [1])
    if fault == "files":
        shutil.rmtree(next(script.scratch.glob("checkpoints/**/files")))
    done = script.ctl("checkpoint", "verify", "epoch-2" if fault == "name" else "epoch-1", "--from", target_of(script))
    script.note("verify", done.returncode)
    script.require(bool(done.returncode) == bool(fault), done.stderr)
