"""The slow tests of ``check_resume``: it names each kind of difference, and the examples pass it."""

import re
import sys
from pathlib import Path

import forks
import pytest
import test_check_resume

EXAMPLES = Path(__file__).parents[3] / "examples"
TORCHRUN = "-m torch.distributed.run --master-addr 127.0.0.1 --master-port {port} --nproc-per-node 2"
#: The steps, which pass the end of an epoch if the example has one, and the command. Only one starts interpreters.
COMMANDS = {
    "torchrun_job": (50, f"{{python}} {TORCHRUN} {{script}} --steps 6 --checkpoints file:///absent"),
    "slurm_job": (205, "{script}"),
    "ranker": (12, f"{TORCHRUN} --run-path {{script}} train monday"),
    "lightning_job": (20, f"{TORCHRUN} --run-path {{script}} --devices 2"),
    "transformers_job": (12, "{script} --steps 12 --samples 128 --tokens 32"),
    "ngram_model": (12, "{script} --text {script} {script} {script} {script}"),
    "daily": (12, "{script} train 1 --checkpoints file:///absent"),
    "dlrm": (6, "{script} --name dlrm --staleness 0"),
    "click_model": (6, "{script} --name clicks --batch 64 --test 500"),
    "sequential_recommender": (12, "{script} --epochs 2"),
}
#: Each start is forked after these.
IMPORTS = {
    "lightning_job": "import pytorch_lightning",
    "transformers_job": "from transformers import LlamaForCausalLM, Trainer",
}
check = test_check_resume.check


@pytest.mark.parametrize(
    ("habits", "step", "words"),
    [
        ("shuffle accepts", 3, "the batch differs"),
        ("layers", 1, "the layers differ"),
        ("moments", 1, "the optimizer's state differs"),
        ("rows", 1, "the rows differ"),
        ("decays", 3, "the rows differ"),
        ("fresh", 1, "the counts.*Restarted: +step 0.*fresh=True"),
        ("noise rate", 1, "learning rates differ.*0.05"),
        ("noise layers", 1, "the layers differ"),
    ],
)
def test_the_first_difference_is_named(check, habits, step, words):
    status, output = check(*habits.split())
    assert status == 1 and re.search(f"first difference is in step {step}: .*{words}", output, re.DOTALL), output
    assert ("undisturbed runs already differ" in output) == ("noise" in habits)


def test_noise_alone_is_no_difference(check):
    status, output = check("noise")
    assert status == 0 and "undisturbed runs already differ" in output and "the batches, rates and counts" in output


def test_batches_that_never_repeat_give_no_verdict(check):
    status, output = check("unseeded", "accepts")
    assert status == 2 and "Seed all generators" in output and "even without a restart" in output, output


def test_a_script_that_ends_must_end_at_the_same_step(check):
    assert check("ends", flags=())[0] == 0
    status, output = check("ends", "breaks", flags=())
    assert status == 1 and "the counts of steps and batches differ" in output, output


def test_no_example_is_left_out():
    found = {path.stem for path in EXAMPLES.glob("*.py") if any(map(path.read_text().count, ("Run(", "run_trainer(")))}
    # A stream's batches depend on when its events arrive, and first_run and ported start clusters of their own.
    assert found == {*COMMANDS, "online", "first_run", "ported"}


@pytest.mark.parametrize("example", COMMANDS)
def test_an_example_resumes_exactly(binary, tmp_path, request, monkeypatch, example):
    def python(*words):
        done = forks.run(*words, cwd=tmp_path, forks=True, timeout=1200)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    (steps, command), script = COMMANDS[example], EXAMPLES / f"{example}.py"
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    if example in ("ranker", "dlrm", "sequential_recommender"):
        request.getfixturevalue("movielens")
    if example == "ranker":
        python(script, "pretrain")
    port = sys.modules["evershard.local"].free_ports(1)
    words = [word.format(script=script, port=port, python=sys.executable) for word in command.split()]
    (tmp_path / "relay.py").write_text(IMPORTS.get(example, "") + test_check_resume.RELAY)
    checker = ["-m", "evershard.check_resume"] if "{python}" in command else [tmp_path / "relay.py"]
    checker += ["--kill-servers"] * (example in ("ngram_model", "transformers_job"))
    output = python(*checker, "--steps", steps, "--", *words, "--endpoints", "http://127.0.0.1:1")
    # Only this example's workers are steps apart.
    assert "Equal: " in output and (example == "click_model" or "already differ" not in output), output
