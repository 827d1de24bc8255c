"""The examples as a newcomer runs them: a few steps each, against the single node of the session."""

import os
import pathlib
import random
import re
import runpy
import signal
import subprocess
import sys
from xml.etree import ElementTree

import forks
import pytest

pytest.importorskip("torch")

ROOT = pathlib.Path(__file__).resolve().parents[2]


def attempt(example, *flags, **options):
    """Forks the example and its workers. The test of Ctrl-C starts them as a user does."""
    return forks.run(ROOT / "examples" / f"{example}.py", *flags, forks=True, **options)


def run(example, cluster, *flags):
    """What it prints; it must end by itself, and have nothing to complain about."""
    done = attempt(example, "--endpoints", ",".join(cluster.endpoints), *flags)
    complaints = re.sub(r"run '.*' continues at step .*\n", "", done.stderr)
    assert (done.returncode, complaints) == (0, ""), done.stdout
    return done.stdout


def figure(name, output):
    """A figure of the last line."""
    last = output.strip().splitlines()[-1]
    found = re.search(rf"{name} (\d\.\d+)", last)
    assert found, last
    return float(found.group(1))


def test_matrix_factorization_in_step_is_the_same_each_time(small, name, movielens):
    outputs = [run("matrix_factorization", small, "--steps", "20", "--batch", "256", "--name", f"{name}-{n}") for n in "ab"]
    first, second = (figure("RMSE", output) for output in outputs)
    assert first == second, "in step, nothing depends on who is faster"
    assert 0.9 < first < 1.2
    assert re.search(r"means of films and people +0\.94", outputs[0])
    assert "10,240 ratings" in outputs[0]
    again = run("matrix_factorization", small, "--steps", "20", "--batch", "256", "--name", f"{name}-a")
    assert figure("RMSE", again) == first and "\n0 ratings" in again, "a job that is done has no steps left"


def test_dlrm_prints_its_figures(small, name, movielens):
    output = run("dlrm", small, "--steps", "20", "--name", name, "--staleness", "0")
    assert 0.5 < figure("test AUC", output) < 1.0
    assert "20,480 ratings" in output


@pytest.mark.parametrize("example", ["dlrm", "matrix_factorization"])
def test_a_step_that_takes_more_than_there_is_is_refused_in_one_line(small, name, movielens, example):
    done = attempt(example, "--endpoints", ",".join(small.endpoints), "--name", name, "--workers", "2", "--batch", "60000")
    assert done.returncode == 1 and re.fullmatch(r"--batch 60000 .*at most 45000\n", done.stderr), done.stderr
    assert not any(table.startswith(f"{name}.") for table in small.tables())


def test_a_worker_of_dlrm_is_replaced(small, name, movielens):
    # Workers report twice a second, so the second half must take longer than that for the kill to land in it.
    output = run("dlrm", small, "--steps", "400", "--name", name, "--kill-worker")
    assert "kill -9 of worker 0" in output
    assert 0.5 < figure("test AUC", output) < 1.0
    assert [worker["clock"] for worker in small.job(name, workers=2).describe()["workers"]] == [400, 400]


@pytest.mark.parametrize("flags", [[], ["--staleness", "any", "--workers", "1"], ["--staleness", "0"]])
def test_click_model_prints_its_figures(small, name, flags):
    output = run("click_model", small, "--steps", "6", "--batch", "128", "--test", "2000", "--name", name, *flags)
    assert 0.4 < figure("test AUC", output) < 0.9
    assert re.search(r"^ +\d+ +\d+ +[\d,]+ +[\d,]+ +[\d,]+ +0\.\d{4} +0\.\d{4}$", output, re.MULTILINE), output


def test_the_language_model_learns_a_pattern_but_cannot_predict_noise(small, name, tmp_path):
    noise, bits = random.Random(0).randbytes(20_000), []
    for at, text in enumerate((noise[:50] * 400, noise)):
        (tmp_path / "text").write_bytes(text)
        bits.append(figure("per byte", run("ngram_model", small, "--name", f"{name}-{at}", "--text", tmp_path / "text")))
    assert bits[0] < 2 and bits[1] > 7.9


def test_ctrl_c_ends_an_example_with_one_line(small, name):
    """To the whole process group, as a terminal sends it, once training is under way."""
    command = [sys.executable, "-u", str(ROOT / "examples" / "click_model.py"), "--endpoints", ",".join(small.endpoints)]
    command += ["--name", name, "--batch", "64", "--test", "500", "--every", "0.1"]
    example = subprocess.Popen(
        command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, start_new_session=True
    )
    try:
        for line in example.stdout:
            if re.match(r" +\d+ +[1-9]", line):
                break
        os.killpg(example.pid, signal.SIGINT)
        _, errors = example.communicate(timeout=60)
    finally:
        example.kill()
    assert (example.returncode, errors.strip()) == (130, "interrupted")
    described = small.job(name, workers=2, staleness=2).describe()
    assert [worker["state"] for worker in described["workers"]] == ["done", "done"], "they left, and nobody waits for them"


def test_what_the_cluster_refuses_is_one_line():
    done = attempt("click_model", "--endpoints", "localhost", "--steps", "1")
    assert done.returncode == 1 and re.fullmatch(r"InvalidArgument: .*http://host:port\n", done.stderr), done.stderr


def test_online_trains_each_rating_once_and_serves_it(binary, movielens, tmp_path):
    done = attempt("online", "--ratings", "6000", "--rate", "2000", cwd=tmp_path)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "kill -9 of worker 0" in done.stdout and "kill -9 of node" in done.stdout
    assert "6,000 ratings were written, 6,000 trained and 6,000 served" in done.stdout
    assert ElementTree.parse(tmp_path / "online.svg").findall("{*}polyline")


def test_the_ranker_serves_the_best_epoch_of_each_day(small, name, movielens, tmp_path):
    flags = ["--name", name, "--directory", tmp_path, "--epochs", "2"]
    run("ranker", small, "pretrain", *flags)
    run("ranker", small, "train", "monday", *flags)
    done = attempt("ranker", "train", "tuesday", "--endpoints", ",".join(small.endpoints), *flags)
    assert done.stderr == f"run '{name}' starts stage 'tuesday' at step 36\n" and "ends at step 72" in done.stdout
    assert figure("RMSE", run("ranker", small, "evaluate", "tuesday", *flags)) == figure("RMSE", done.stdout) < 1.05


def test_the_sequential_recommender_learns_from_each_format_of_grouplens(small, name, tmp_path):
    # Each user watches the films in a circle, from another first one.
    ratings = [(user, 100 + (user + at) % 40, 3, 978300000 + at) for user in range(1, 161) for at in range(8)][::-1]
    formats = {"u.data": "{}\t{}\t{}\t{}\n", "ratings.dat": "{}::{}::{}::{}\n", "ratings.csv": "{},{},{}.5,{}\n"}
    for file, line in formats.items():
        header = "userId,movieId,rating,timestamp\n" * file.endswith("csv")
        (tmp_path / file).write_text(header + "".join(line.format(*one) for one in ratings))
    read = runpy.run_path(str(ROOT / "examples/sequential_recommender.py"))["read_ratings"]
    assert [read(tmp_path / file).tolist() for file in formats] == [list(map(list, ratings))] * 3
    for flags in (["--name", name], ["--plain"]):
        assert figure("NDCG@10", run("sequential_recommender", small, tmp_path / "u.data", "--epochs=8", *flags)) > 0.9


def test_the_daily_model_changes_and_repeats_its_days_after_a_fork_and_a_rewind(small, name, tmp_path, monkeypatch):
    def daily(*words):
        done = attempt("daily", *words, "--endpoints", ",".join(small.endpoints), "--checkpoints", tmp_path.as_uri())
        assert done.returncode == 0, done.stderr
        return done.stdout.partition(": ")[2]

    monkeypatch.setenv("EVERSHARD_NAMESPACE", name)
    days = [daily("train", day) for day in "123"]
    assert figure("loss", days[2]) < figure("loss", days[1]) < figure("loss", days[0])
    assert days[2].startswith("step 120, 500 users"), "the users who came only on day 1 have expired"
    monkeypatch.chdir(tmp_path)
    assert "user" in daily("report", "3") and "<svg" in (tmp_path / "day-3.html").read_text()
    assert daily("try", "3") == days[2]
    daily("rewind", "2")
    assert daily("train", "3") == days[2]
    tried = daily("try", "4", "--rate", "0.02")
    daily("promote"), daily("forget", "user-400")
    assert daily("train", "4", "--rate", "0.02") == tried.replace("500 users", "499 users")
    assert daily("erase").startswith("until")
    assert figure("loss", daily("release", "3")) > 0
