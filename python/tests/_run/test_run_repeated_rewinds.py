"""What follows a first rewind: further ones, their undoing, prunes, shared tables and checkpoints of the cluster."""

import numpy as np
import pytest
import teams
import torch
from teams import eventually
from test_run import RULE, new_model, team, weights  # noqa: F401
from test_run_rewind import train, url  # noqa: F401
from torch import nn

import evershard as es
import evershard.torch as est
from evershard import ctl

# ruff: noqa: F811

IDS = np.arange(8)


def abandoned(cluster, url):
    return [one["name"] for one in cluster.checkpoints(url) if one.get("abandoned")]


class WithFeatures(nn.Module):
    def __init__(self, cluster):
        super().__init__()
        self.own = nn.Embedding(8, 2)
        self.features = est.Embedding(8, table="features", cluster=cluster)

    def forward(self, ids, trains_features):
        with torch.set_grad_enabled(trains_features):
            features = self.features(ids)
        return (self.own(ids) + features).sum()


def train_with_features(cluster, name, url, trains_from=None, **options):
    with est.Run(cluster, name, WithFeatures(cluster), es.SGD(lr=1.0), **options) as run:
        for step in run.batches(range(4)):
            if step == 2:
                cluster.checkpoint(url, f"{name}-2")
            run.model(torch.arange(8), trains_from is not None and step >= trains_from).backward()
            run.optimizer.step()
            run.optimizer.zero_grad()


@pytest.mark.parametrize("overlap", [None, False, True])
def test_a_rewind_takes_back_only_the_tables_that_the_run_has_trained(team, url, overlap):
    features = team.create_table("features", dim=2, optimizer=es.SGD(lr=1.0), initializer=es.Zeros())
    for reader in ("first", "second"):
        train_with_features(team, reader, url, overlap=overlap)
    features.assign(IDS, np.full((8, 2), 5.0))
    done = team.rewind("first", before_step=3, url=url)
    assert (done["tables"], done["read_only"]) == (["first.own"], ["features"])
    assert (features.pull(IDS) == 5).all()

    train_with_features(team, "tuner", url, trains_from=3, overlap=overlap)
    assert (features.pull(IDS) == 4).all()
    assert team.rewind("tuner", before_step=3, url=url)["tables"] == ["features", "tuner.own"]
    assert (team.table("features").pull(IDS) == 5).all()


def test_a_rewind_marks_at_once_and_can_be_undone_and_a_prune_spares_what_is_good(team, url):
    _, expected = train(team, url=url, saves=(2, 5, 9), checkpoints=None)
    team.rewind("ml", before_step=3, url=url)
    assert abandoned(team, url) == ["step-5", "step-9"]
    assert team.rewind("ml", checkpoint="step-9", url=url)["to"]["step"] == 9
    assert not abandoned(team, url)
    assert train(team, checkpoints=None) == ([9, 10, 11], expected)

    team.rewind("ml", before_step=3, url=url)
    ctl.run(team, "checkpoint", "prune", f"--to={url}", "--keep-last=1", "--yes")
    assert [one["name"] for one in team.checkpoints(url)] == ["step-2", "step-9"]
    with pytest.raises(es.EvershardError, match='no complete checkpoint "step-5"'):
        team.rewind("ml", checkpoint="step-5", url=url)


def test_an_abandoned_name_is_free_at_any_step(team, url):
    def save_at(step):
        return lambda run: run.step == step and team.checkpoint(url, "best")

    train(team, url=url, saves=[2], checkpoints=None, before_step=save_at(9))
    team.rewind("ml", before_step=3, url=url)
    train(team, checkpoints=None, before_step=save_at(7))
    steps = {one["name"].partition("-")[0]: one["runs"]["ml"]["step"] for one in team.checkpoints(url)}
    assert steps == {"step": 2, "best.superseded": 9, "best": 7}
    with pytest.raises(es.Conflict):
        team.checkpoint(url, "best")


def test_repeated_rewinds_leave_one_copy(team, url):
    def listed():
        return [(one["name"], one["runs"]["ml"]["step"]) for one in team.checkpoints(url)]

    def await_checkpoint(run):
        if run.step == 4:
            eventually(listed)

    train(team, checkpoints=es.CheckpointEvery(url, steps=4, keep_last=9), before_step=await_checkpoint)
    eventually(lambda: listed()[-1][1] >= 10)
    originals = listed()
    for copy in range(1, 4):
        team.rewind("ml", before_step=originals[0][1] + 1)
        newest = (f"ml-{len(originals) + copy:06}", originals[0][1])
        eventually(lambda newest=newest: listed() == [*originals, newest])


def test_a_rewind_reaches_a_checkpoint_from_before_the_first_step(team, url):
    def train(stage, checkpoint=None):
        torch.manual_seed(0)
        with est.Run(team, "ml", new_model(), RULE, local=torch.optim.Adam, stage=stage) as run:
            if checkpoint:
                team.checkpoint(url, checkpoint)
            for ids in run.batches([torch.arange(4)]):
                run.model(ids).sum().backward()
                run.optimizer.step()
                run.optimizer.zero_grad()
        return run.step, [weight.tolist() for weight in run.materialize().parameters()]

    expected = [train("first", "baseline"), train("second")]
    team.rewind("ml", before_step=2, url=url)
    assert [train("first"), train("second")] == expected


def test_run_show_names_no_deleted_checkpoint(team, url, tmp_path):
    def last():
        return ctl.run(team, "run", "show", "ml")["last_checkpoint"]

    train(team, url=url, saves=[5], checkpoints=None)
    assert last()["name"] == "step-5"
    next(tmp_path.rglob("step-5.json")).unlink()
    assert last() is None


def test_a_checkpoint_of_the_cluster_serves_a_run_within_the_rights_of_the_token(binary, url):
    def connect(like, namespace):
        return es.connect(like.endpoints, **{**like._options, "namespace": namespace})

    def train_to(end):
        with connect(ads, "ads") as own, est.Run(own, "ml", new_model(), RULE, local=torch.optim.Adam) as run:
            for ids in run.batches([torch.arange(4)] * 9):
                if run.step == end:
                    break
                run.model(ids).sum().backward()
                run.optimizer.step()
                run.optimizer.zero_grad()
            return weights(run.materialize()).tolist()

    with es.local(1, 1, durability="memory", tls=True) as cluster, teams.team(cluster, "ads") as ads:
        at_night = train_to(5)
        with connect(cluster, "*") as whole:
            whole.checkpoint(url, "night")
        expected = train_to(8)
        with pytest.raises(es.EvershardError):
            ads.rewind("ml", before_step=7, url=url)
        with connect(cluster, "ads") as operator:
            assert operator.rewind("ml", before_step=7, url=url)["to"]["step"] == 5
        assert train_to(8) == expected
    assert weights(est.load(url, "ml", new_model(), checkpoint="night", namespace="ads")).tolist() == at_night
