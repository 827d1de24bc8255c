"""By default, no second cluster, team or writer harms the checkpoints of a model, or its serving copy."""

import pytest
import torch
from teams import IDS, eventually, items, team, train
from test_run import IDS as BATCH
from test_run_script_changes import train as train_run
from test_torch_resume import crash

import evershard as es
import evershard.torch as est
from evershard import ctl


@pytest.fixture(scope="module")
def secured(binary):
    with es.local(1, 1, tls=True, durability="memory") as cluster:
        yield cluster


@pytest.fixture
def source(small, name):
    with es.connect(small.endpoints, namespace=name) as client:
        yield client


@pytest.fixture
def other(secured, name):
    """The same namespace in another cluster."""
    with es.connect(secured.endpoints, **{**secured._options, "namespace": name}) as client:
        yield client


def names(client, url):
    return [one["name"] for one in client.checkpoints(url)]


def schedule_of(client, job):
    return ctl.run(client, "job", "show", job)["checkpoints"]


def test_a_restored_run_leaves_the_target_alone_until_it_passes_checkpoints(binary, other, name, tmp_path):
    url = (tmp_path / "target").as_uri()
    every = es.CheckpointEvery(url, steps=1, keep_last=1)

    def run_until(client, steps, **options):
        directory = tmp_path / client.routing()["cluster_id"]
        train_run(client, [BATCH] * 6, steps, name="ml", directory=directory, **options)

    def saved_steps():
        return [one["runs"]["ml"]["step"] for one in other.checkpoints(url)]

    with es.local(1, 1, durability="memory", namespace=name) as first:
        run_until(first, 3, checkpoints=every)
        eventually(lambda: saved_steps() == [2])
    (original,) = names(other, url)
    other.restore(url, original)
    run_until(other, 5)
    assert "restored from another cluster" in schedule_of(other, "ml")["paused"]
    assert names(other, url) == [original]
    run_until(other, None, checkpoints=every)
    eventually(lambda: 6 in saved_steps())


def test_a_copy_stays_with_its_source_and_refuses_other_writers(small, source, other, name, tmp_path):
    def follow(*flags):
        command = ["checkpoint", "follow", "--once", f"--from={tmp_path.as_uri()}", f"--from-namespace={name}"]
        ctl.run(copy, *command, *flags)
        return copy.table("items").pull(IDS).tobytes()

    served = train(source, 2)
    source.checkpoint(tmp_path.as_uri(), "served")
    with es.connect(small.endpoints, namespace=f"{name}-copy") as copy:
        assert follow() == served
        with pytest.raises(es.Conflict, match="is a copy"):
            copy.table("items").remove(IDS)
        foreign = train(other, 5)
        other.checkpoint(tmp_path.as_uri(), "foreign")
        assert follow() == served
        assert follow("--new-source") == foreign
        copy.remove_job("evershard.follow")
        copy.table("items").remove(IDS)


def test_following_into_another_store_logs_what_it_skips(source, other, name, tmp_path, caplog):
    url = tmp_path.as_uri()
    train(source, 1)
    source.checkpoint(url, "served")
    *_, last = es.follow(url, once=True, namespace=name)
    train(other, 2)
    other.checkpoint(url, "foreign")
    assert not list(es.follow(url, last.token, once=True, namespace=name))
    assert "skipping checkpoint foreign" in caplog.text


def test_an_incomplete_checkpoint_does_not_replace_a_job(source, tmp_path):
    url = (tmp_path / "target").as_uri()
    worker = source.job("job", 1, lease=1).worker(0)
    est.resume(worker, torch.nn.Linear(1, 1), directory=tmp_path / "host", mirror=False)
    worker.tick()
    crash(worker)
    assert source.checkpoint(url, "dead")["incomplete"] == ["job"]
    with pytest.raises(es.Conflict, match="incomplete"):
        source.restore(url, "dead")
    source.remove_job("job")
    assert source.restore(url, "dead")["incomplete"] == ["job"]


def test_a_file_name_is_never_used_again(source, tmp_path):
    """A delayed deletion of the first checkpoint's files then cannot hit the second's."""

    def files_of(name):
        source.checkpoint(tmp_path.as_uri(), name, base=True)
        files = set(tmp_path.rglob("*.run"))
        source.delete_checkpoint(tmp_path.as_uri(), name)
        return files

    train(source, 1)
    first = files_of("first")
    assert first and not first & files_of("second")


def test_a_checkpoint_names_no_table_of_another_namespace(small, source, tmp_path):
    small.create_table("merger-plans", 1)
    train(source, 1)
    source.checkpoint(tmp_path.as_uri(), "own")
    stored = b"".join(path.read_bytes() for path in tmp_path.rglob("*") if path.is_file())
    assert b"items" in stored and b"merger-plans" not in stored


def test_only_an_admin_of_the_cluster_names_a_new_target(secured, other, name, tmp_path):
    with team(secured, name) as member:
        items(member)
        with pytest.raises(es.AccessDenied, match="checkpoint_prefixes"):
            member.checkpoint((tmp_path / "anywhere").as_uri(), "first")
        assert not (tmp_path / "anywhere").exists()
        url = (tmp_path / "scheduled").as_uri()
        train(other, 0, checkpoints=es.CheckpointEvery(url, steps=1000))
        member.checkpoint(url, "first")


def test_keeping_fewer_checkpoints_needs_an_admin_and_a_confirmation(secured, other, name, tmp_path):
    def keeping(count):
        return es.CheckpointEvery(tmp_path.as_uri(), steps=1000, keep_last=count)

    train(other, 0, checkpoints=keeping(5))
    with es.connect(other.endpoints, **{**other._options, "token_file": secured.dir / "certs/train.token"}) as trainer:
        train(trainer, 0, checkpoints=keeping(6))
        with pytest.raises(es.AccessDenied):
            train(trainer, 0, checkpoints=keeping(1))
    command = ["job", "schedule", "ml", f"--to={tmp_path.as_uri()}", "--every-steps=1000", "--keep-last=1"]
    with pytest.raises(es.EvershardError, match="--yes"):
        ctl.run(other, *command)
    assert schedule_of(other, "ml")["keep_last"] == 6
    ctl.run(other, *command, "--yes")
    assert schedule_of(other, "ml")["keep_last"] == 1
