"""A start that trains nothing raises if its data is new, or may be."""

import weakref

import pytest
import torch
from test_run import IDS, SAME_DATA, team  # noqa: F401
from test_run_script_changes import loop, open_run
from torch.utils.data import DataLoader

import evershard as es
import evershard.torch as est
from evershard._data import identity

# ruff: noqa: F811


@pytest.fixture(autouse=True)
def no_other_data(monkeypatch):
    """A run without ``data=`` considers all leased data of the process, such as a constant of another test file."""
    monkeypatch.setattr(identity, "live", weakref.WeakSet())


def with_data(run, make, epochs=1):
    data = make()
    for _ in run.epochs(epochs, data=data):
        loop(run, data)


def without_data(run, make, epochs=1):
    data = make()
    for _ in run.epochs(epochs):
        loop(run, data)


def without_epochs(run, make):
    loop(run, make())


def with_a_limit(run, make):
    for ids in run.batches(make(), limit=1):
        run.model(ids).sum().backward()
        run.optimizer.step()
        run.optimizer.zero_grad()


def made_in_the_epoch(run, make):
    for _ in run.epochs(1):
        loop(run, make())


def start(team, script, *arguments, **options):
    with open_run(team, **options) as run:
        script(run, *arguments)
    return run.step


def ranges(*ends):
    return lambda: es.Partitions([range(end - 4, end) for end in ends], 4, collate=torch.tensor)


@pytest.mark.parametrize("script", [with_data, without_data, without_epochs, with_a_limit])
def test_other_partitions_need_a_new_stage(team, script):
    steps = start(team, script, ranges(4, 8))
    assert start(team, script, ranges(4, 8)) == steps
    with pytest.raises(es.InexactRestart, match=r"names and the seed of its leased data was.*new stage="):
        start(team, script, ranges(12, 16))
    assert start(team, script, ranges(12, 16), **SAME_DATA) == steps


@pytest.mark.parametrize("script", [with_data, without_data])
def test_more_epochs_may_have_other_partitions(team, script):
    assert start(team, script, ranges(4)) == 1
    for _ in range(2):
        assert start(team, script, ranges(8, 12), 2) == 3


def test_a_rewritten_file_is_new_and_a_deleted_one_is_not(team, tmp_path):
    def make():
        return DataLoader(est.PartitionDataset(None, [path], 4, lambda one: list(one.read_bytes())), batch_size=None)

    path = tmp_path / "today"
    path.write_bytes(bytes([1, 2, 3]))
    assert start(team, with_data, make) == start(team, with_data, make) == 1
    path.write_bytes(bytes([1, 2, 4]))
    with pytest.raises(es.InexactRestart, match="checksum of its partitions' files"):
        start(team, with_data, make)
    path.unlink()
    assert start(team, with_data, make) == 1


@pytest.mark.parametrize(
    "script, make, remedy",
    [
        (with_data, lambda: es.Partitions([0], 4, lambda _: [1, 2], collate=torch.tensor), "not by numbers"),
        (made_in_the_epoch, ranges(4), "before the loop over epochs"),
    ],
    ids=["numbers", "late"],
)
def test_leased_data_that_cannot_be_compared_is_refused(team, script, make, remedy):
    start(team, script, make)
    with pytest.raises(es.InexactRestart, match=f"cannot tell.*{remedy}"):
        start(team, script, make)


def test_the_old_data_does_not_vouch_for_new_data_beside_it(team):
    old = ranges(4)()
    start(team, without_data, lambda: old)
    with pytest.raises(es.InexactRestart, match="cannot tell"):
        start(team, without_data, ranges(8))


def test_grown_data_of_a_skipped_loop_is_refused(team):
    def script(run, count):
        with_data(run, lambda: [IDS] * count)
        with_data(run, lambda: [IDS[:4]])

    assert start(team, script, 1) == start(team, script, 1) == 2
    with pytest.raises(es.InexactRestart, match="number of batches was 1 and is now 2"):
        start(team, script, 2)


def test_a_launchers_restart_does_not_pass_where_its_first_attempt_was_refused(team):
    def attempt(launch_id, epochs=1):
        def script(run):
            for _ in run.epochs(epochs):
                loop(run, iter([IDS]))

        return start(team, script, launch_id=launch_id)

    assert attempt("monday") == attempt("monday") == 1
    for _ in range(2):
        with pytest.raises(es.InexactRestart, match="cannot tell"):
            attempt("tuesday")
    assert attempt("wednesday", 2) == attempt("wednesday", 2) == 2
