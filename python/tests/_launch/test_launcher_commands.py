"""``torchrun --rdzv-backend evershard`` runs what was submitted: which hosts continue a launch, and which begin one."""

import contextlib
import itertools
import sys
import types
from pathlib import Path

import pytest
from launches import Launch
from test_run import team  # noqa: F401
from torch.distributed import run

import evershard as es
from evershard._launch.launcher import command

# ruff: noqa: F811

SCRIPT = 'echo ran >> "$FOLDER/ran"; while [ -e "$FOLDER/hold" ]; do sleep 0.1; done; exit "${STATUS:-0}"\n'


def spec_of(*words):
    config, entrypoint, arguments = run.config_from_args(run.parse_args(words))
    name = getattr(entrypoint, "__name__", None)
    fields = {"role": config.role, "local_world_size": config.nproc_per_node, "get_entrypoint_name": lambda: name}
    return types.SimpleNamespace(entrypoint=entrypoint, args=tuple(arguments), **fields)


@pytest.mark.parametrize(
    ("words", "script"),
    [
        ("train.py", "train.py"),
        ("train", "train"),
        ("--run-path train.py", "train.py"),
        ("-m train", "train.py"),
        ("-m recommenders.ranking.train", "recommenders/ranking/train.py"),
        ("-m recommenders.ranking", "recommenders/ranking/__main__.py"),
        ("--no-python python -X dev train.py", "train.py"),
        ("--no-python numactl -m 0 python -m train", "train.py"),
        ("--no-python bash train.sh", "train.sh"),
        ("--no-python ./train", "train"),
    ],
)
def test_a_command_is_its_script_and_its_arguments(tmp_path, monkeypatch, words, script):
    def digest(*more):
        return command.describe(spec_of(*words.split(), "--output", "log.txt", *more)).digest

    monkeypatch.chdir(tmp_path)
    Path("recommenders/ranking").mkdir(parents=True)
    Path("recommenders/ranking/__init__.py").write_text("raise SystemExit('the launcher has imported this')")
    Path(script).write_text("first")
    Path(script).chmod(0o755)
    first = digest()
    Path("log.txt").write_text("an output")
    assert digest() == first != digest("--fold=2")
    Path(script).write_text("second")
    assert digest() != first


@pytest.mark.parametrize(
    ("words", "is_refused"),
    [
        ("--node-rank 0 train.py", True),
        ("--node_rank=1 train.py --node_rank=1", True),
        ("--node-r=1 -m train", True),
        ("--nnodes 2 --no-python true --node-rank 1", False),
    ],
)
def test_node_rank_is_refused_if_torchrun_has_got_it(monkeypatch, words, is_refused):
    monkeypatch.setenv("PET_NODE_RANK", "1")
    monkeypatch.setattr(sys, "argv", ["torchrun", *words.split()])
    with pytest.raises(es.InvalidArgument, match="refuses --node-rank") if is_refused else contextlib.nullcontext():
        command.refuse_node_rank(spec_of(*words.split()))


@pytest.fixture
def submit(team, tmp_path, enter):
    """Starts one host of a job, whose ``train.sh`` has this text."""
    numbers = itertools.count()

    def submit(*flags, text=SCRIPT, hold=False, cluster=team, seats=1, conf="lease=1,launch=7", **variables):
        script = ["--no-python", "sh", "../train.sh"]
        job = enter(Launch(cluster, tmp_path / str(next(numbers)), script, seats=seats, restarts=0, conf=conf))
        (job.folder / "train.sh").write_text(text)
        if hold:
            (job.folder / "hold").touch()
        job.add(*flags, **variables)
        return job

    return submit


def has_run(job, status=0):
    job.assert_exit(status)
    return (job.folder / "ran").exists()


def test_only_the_same_command_of_the_same_start_is_a_late_spare(submit):
    other = f"{SCRIPT}# another script\n"
    assert has_run(submit()) and not has_run(submit())
    assert has_run(submit(text=other)) and not has_run(submit(text=other))
    assert has_run(submit(text=other, SLURM_RESTART_COUNT="1"))
    assert not has_run(submit("--node-rank=0"), status=1)


def test_another_script_or_role_is_refused_while_the_launch_has_hosts(submit):
    job = submit(hold=True, conf="lease=600")
    job.wait((job.folder / "ran").exists)
    script = submit(text=f"{SCRIPT}# another script\n", conf="lease=1")
    role = submit("--role=reader", conf="lease=1")
    assert not has_run(script, status=1) and "its script or arguments differ" in script.logs
    assert not has_run(role, status=1) and "--role default, not --nproc-per-node 1 --role reader" in role.logs


def test_a_late_spare_of_a_failed_launch_does_not_wait_for_ever(submit):
    failed = submit(seats=2, STATUS="3")
    failed.add(STATUS="3")
    assert has_run(failed, status=1)
    late = submit(seats=2, conf="launch=7,timeout=0.5")
    assert not has_run(late, status=1) and "late spare of the job that has failed" in late.logs
