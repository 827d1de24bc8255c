"""`es.compare` and `checkpoint diff` agree with the same figures from PyTorch, and use the names that users know."""

import json
import os
import subprocess
import sys
import time
from collections import OrderedDict
from pathlib import Path

import browser
import forks
import numpy as np
import pytest
import torch
from torch import nn

import evershard as es
import evershard.torch as est

BATCHES = list(torch.arange(32).split(8))
HOSTILE = "<img src=x onerror=alert(1)>&\"'</svg>"


@pytest.fixture
def team(small, name):
    with es.connect(small.endpoints, namespace=name) as cluster:
        yield cluster


@pytest.fixture
def url(tmp_path):
    return f"file://{tmp_path}/checkpoints"


def ctl(cluster, *words, launcher=()):
    command = [*launcher, Path(es.binary.find_binary()).with_name("evershardctl"), *words]
    command += ["--endpoints", ",".join(cluster.endpoints), "--namespace", cluster.namespace]
    return subprocess.run(command, capture_output=True, text=True, timeout=60)


def build(dim=4, tower="tower", norm=nn.BatchNorm1d):
    torch.manual_seed(0)
    layers = {"item": nn.Embedding(32, dim), tower: nn.Linear(dim, 8), "norm": norm(8), "out": nn.Linear(8, 1)}
    return nn.Sequential(OrderedDict(layers))


def step(run, ids, target=1.0):
    (run.model(ids) - target).square().mean().backward()
    run.optimizer.step()
    run.optimizer.zero_grad()


def train(cluster, day, name="ranker", target=1.0, model=None, change=None, **options):
    """Returns the model's state."""
    options.update(local=torch.optim.Adam, stage=f"day-{day}")
    with est.Run(cluster, name, model or build(), es.Adagrad(lr=0.1), **options) as run:
        for ids in run.batches(BATCHES):
            if change and run.batch == 3:
                with torch.no_grad():
                    change(run.model)
            step(run, ids, target)
        return run.materialize().state_dict()


def check(report, before, after):
    """The embedding has the key ``item.weight``."""
    (table,) = report.tables
    parts = {"item.weight": table} | {layer["name"]: layer for layer in report.layers}
    assert parts.keys() == before.keys()
    for key, part in parts.items():
        a = torch.atleast_1d(before[key]).double()
        b = torch.atleast_1d(after[key]).double()
        assert [part["norm_a"], part["norm_b"]] == pytest.approx([float(a.norm()), float(b.norm())]), key
        a = a.reshape(len(a), -1)
        moves = (b.reshape(len(b), -1)[:, : a.shape[1]] - a).norm(dim=1)
        assert part["distance"] == pytest.approx(float(moves.norm())), key
        assert part["drift"] == (pytest.approx(float(moves.norm() / a.norm())) if a.any() else None), key
        assert (part["added"], part["removed"]) == (0, 0), key
        expected = moves[moves > 0].sort(descending=True).values[:10].tolist()
        assert [row["distance"] for row in part["moved"]] == pytest.approx(expected), key
        assert [float(moves[row["id"]]) for row in part["moved"]] == pytest.approx(expected), key


@pytest.mark.parametrize("resident", [True, False])
def test_rows_and_layers_are_matched_across_a_rewind(team, url, resident):
    options = {} if resident else {"resident": False}
    train(team, 1, **options)
    team.checkpoint(url, "day-1")
    bad = train(team, 2, target=-5.0, **options)
    team.checkpoint(url, "bad")
    team.rewind("ranker", checkpoint="day-1", url=url)
    good = train(team, 2, **options)
    team.checkpoint(url, "good")
    report = es.compare("bad", "good", url, namespace=team.namespace)
    check(report, bad, good)
    assert not report.equal and report.tables[0]["changed"] == 32
    assert es.compare("good", "good", url, namespace=team.namespace).equal


def test_a_fork_is_compared_with_its_source_also_after_it_is_widened_and_promoted(team, url):
    def widen(old, new):
        new[..., : old.shape[-1]] = old
        return new

    source = train(team, 1)
    team.checkpoint(url, "day-1")
    team.fork("ranker", "trial")
    assert es.compare(team, team, url, run="ranker", run_b="trial").equal
    migrate = {"item": widen, "tower": widen}
    trial = train(team, 2, "trial", model=build(6), migrate=migrate)
    report = es.compare(team, team, url, run="ranker", run_b="trial")
    check(report, source, trial)
    assert report.tables[0]["name_b"] == "trial.item"
    assert {"field": "dim", "a": 4, "b": 6} in report.tables[0]["schema"]
    team.fork("trial", "ranker", replace=True)
    check(es.compare("day-1", team, url, run="ranker"), source, trial)
    assert [one["name"] for one in team.checkpoints(url)] == ["day-1"]
    assert team.checkpoints(f"{url}/comparing") == []
    assert not [path for path in Path(url[7:], "comparing").rglob("*") if path.is_file() and "files" in path.parts]


def test_a_script_compares_its_live_run_and_the_weights_that_it_ends_with(team, url):
    model = build()
    model.tower.requires_grad_(False)
    # Large enough to be stored once, apart from the other layers.
    model.out.vectors = nn.Parameter(torch.randn(2100, 1024).bfloat16(), requires_grad=False)
    with est.Run(team, "ranker", model, es.Adagrad(lr=0.1), local=torch.optim.Adam) as run:
        for ids in run.batches(BATCHES):
            if run.batch == 1:
                first = run.materialize().state_dict()
                best = {key: value.clone() for key, value in run.model.state_dict().items()}
                team.checkpoint(url, "first")
            if run.batch == 3:
                check(es.compare("first", team, url), first, run.materialize().state_dict())
            step(run, ids)
        run.model.load_state_dict(best)
    report = es.compare("first", team, url)
    check(report, first, first)
    assert all(layer["equal"] for layer in report.layers)


def test_it_leads_with_the_layer_that_grew_and_names_stay_text(team, url, tmp_path):
    train(team, 1, model=build(tower=HOSTILE))
    team.checkpoint(url, "day-1")
    train(team, 2, model=build(tower=HOSTILE), change=lambda model: model[1].weight.mul_(1000))
    team.checkpoint(url, "day-2")
    report = es.compare("day-1", "day-2", url, namespace=team.namespace)
    leading = [(one["kind"], one["name"]) for one in report.findings]
    assert ("norm", f"{HOSTILE}.weight") in leading[:3]
    assert not {"out.weight", "ranker.item", "norm.num_batches_tracked"} & {name for _, name in leading}
    assert str(report).index("grew") < str(report).index("TABLE")
    assert json.loads(report.to_json())["layers"] == report.layers
    report.write_html(page := tmp_path / "report.html")
    assert "&lt;img src=x" in page.read_text() and "<img" not in page.read_text()


def test_the_page_shows_its_plots_in_a_browser(team, url, tmp_path):
    train(team, 1, model=build(tower=HOSTILE))
    team.checkpoint(url, "day-1")
    train(team, 2, model=build(tower=HOSTILE), change=lambda model: model[1].weight.mul_(1000))
    es.compare("day-1", team, url).write_html(page := tmp_path / "report.html")
    with browser.chromium() as driver:
        driver.get(page.as_uri())
        assert f"layer {HOSTILE}.weight of ranker grew" in driver.find_element("tag name", "ul").text
        assert not driver.find_elements("css selector", "img, script, link, [src]")
        bars = driver.find_elements("css selector", "details[open] rect, .bars rect")
        assert len(bars) > 10 and all(bar.size["width"] > 0 and bar.size["height"] > 0 for bar in bars)
        assert driver.get_log("browser") == []


def test_non_finite_layers_come_first(team, url):
    def spoil(model):
        model.norm.running_var[5] = torch.nan
        model.out.weight.mul_(50)

    train(team, 1)
    team.checkpoint(url, "day-1")
    train(team, 2, change=spoil)
    report = es.compare("day-1", team, url)
    assert (report.findings[0]["kind"], report.findings[0]["name"]) == ("non_finite", "norm.running_var")
    (layer,) = (one for one in report.layers if one["name"] == "norm.running_var")
    assert layer["non_finite_b"] == {"weights": 1, "state": 0, "ids": [5]} and np.isfinite(layer["norm_b"])


def test_new_removed_and_outlying_ids_are_named_as_they_were_written(team, url):
    table = team.create_table("users", 4, dtype="bf16")
    table.assign(np.arange(-50, 50), np.ones((100, 4)))
    team.checkpoint(url, "before")
    team.restore(url, "before", tables=["users"])
    table = team.table("users")
    table.remove(np.arange(20))
    table.assign(np.array([-7, 1000]), np.full((2, 4), [[33.0], [1.0]]))
    report = es.compare("before", team, url, top=3)
    (found,) = report.tables
    assert (found["added_ids"], found["removed"], found["removed_ids"]) == ([1000], 20, [0, 1, 2])
    assert found["moved"] == [{"id": -7, "distance": 64.0, "norm_a": 2.0, "norm_b": 66.0}]
    assert [one["kind"] for one in report.findings] == ["norm", "outlier", "removed"]


def test_releases_select_their_runs_and_forgotten_rows_are_left_out(team, url):
    source = train(team, 1)
    team.fork("ranker", "trial")
    trial = train(team, 2, "trial")
    team.checkpoint(url, "both")
    for run in ("ranker", "trial"):
        team.release(url, f"of-{run}", run=run, checkpoint="both")
    check(es.compare("of-ranker", "of-trial", url, namespace=team.namespace), source, trial)
    team.forget("ranker.item", [3])
    (table,) = es.compare("of-ranker", team, url).tables
    assert (table["rows_a"], table["rows_b"], table["removed"], table["equal"]) == (31, 31, 0, True)


def test_bad_requests_get_clear_errors_and_leave_no_checkpoint(team, url, tmp_path):
    train(team, 1)
    team.checkpoint(url, "day-1")
    for versions, options, words in [
        (("day-1", "day-9"), {}, "no checkpoint day-9"),
        (("day-1", team), {"run": "other"}, "no run other in day-1; there are: ranker"),
        (("day-1", team), {"tables": ["x"]}, r"there are: ranker\.item$"),
        (("day-1", "day-1"), {"run_b": "trial"}, "needs run="),
        (("day-1", "--help"), {}, "not a checkpoint's name"),
        (("day-1", "day-1"), {"top": 0}, "at least 1"),
    ]:
        with pytest.raises(es.EvershardError, match=words):
            es.compare(*versions, url, namespace=team.namespace, **options)
    with pytest.raises(es.InvalidArgument, match="needs url="):
        es.compare("day-1", team)
    assert team.checkpoints(f"{url}/comparing") == []
    done = ctl(team, "checkpoint", "diff", "day-1", "day-1", "--from", url, "--html", tmp_path / "none/report.html")
    assert done.returncode == 2 and "directory that exists" in done.stderr


def test_a_local_cluster_needs_no_url(small, name):
    small.create_table(name, 4).assign([1], np.ones((1, 4)))
    assert es.compare(small, small, tables=[name]).tables[0]["norm_b"] == 2


def test_a_later_report_deletes_what_a_killed_one_has_left(team, url):
    team.create_table("users", 4)
    for name in ("live-old", "live-young", "mine"):
        team.checkpoint(f"{url}/comparing", name)
    for path in Path(url[7:]).rglob("*.json"):
        if path.stem != "live-young":
            os.utime(path, (time.time() - 90_000,) * 2)
    assert es.compare(team, team, url).equal
    assert {one["name"] for one in team.checkpoints(f"{url}/comparing")} == {"live-young", "mine"}


def test_output_has_no_internal_table_and_no_table_number_unless_asked(team, url, tmp_path):
    train(team, 1)
    team.checkpoint(url, "day-1")
    listings = [["status"], ["table", "list"], ["checkpoint", "diff", "day-1", "day-1", "--from", url]]
    listings += [["checkpoint", verb, "day-1", "--from", url] for verb in ("show", "verify")]
    listings += [["checkpoint", "restore", "day-1", "--from", url, "--dry-run"]]
    others = [["run", "list"], ["run", "show", "ranker"], ["job", "show", "ranker"], ["table", "show", "ranker.item"]]
    others += [["table", "show", "none"], ["run", "rewind", "ranker", "--checkpoint=day-1", "--url", url, "--dry-run"]]
    others += [["checkpoint", "export", "day-1", "--from", url, "--format=npz", "--out", tmp_path, "--table=none"]]
    for words in listings + others:
        done = ctl(team, *words)
        shown = done.stdout + done.stderr
        assert "ranker" in shown and "evershard." not in shown and "number" not in shown.lower(), shown
    for words in listings:
        assert "evershard.state.ranker" in ctl(team, *words, "--internal").stdout, words
    assert "number" in ctl(team, "table", "show", "ranker.item", "--internal").stdout
    assert " 1 32 ranker " in " ".join(ctl(team, "checkpoint", "list", "--from", url).stdout.split())


def test_a_table_that_is_larger_than_the_memory_is_matched_across_a_restore(team, url, tmp_path):
    table = team.create_table("wide", 1024)
    for ids in np.arange(50_000).reshape(10, -1):
        table.assign(ids, np.ones((len(ids), 1024), np.float32))
    team.checkpoint(url, "before")
    team.restore(url, "before", tables=["wide"])
    team.table("wide").assign([7], np.zeros((1, 1024)))
    team.checkpoint(url, "after")
    team.drop_table("wide")
    words = ["checkpoint", "diff", "before", "after", "--from", url, "--output=json"]
    # The table has 205 MB.
    done = ctl(team, *words, launcher=["prlimit", "--data=80000000"])
    assert done.returncode == 0, done.stderr
    (found,) = json.loads(done.stdout)["tables"]
    assert (found["rows_b"], found["changed"], found["moved"][0]["id"]) == (50_000, 1, 7)
    done = ctl(team, *words, launcher=["env", f"TMPDIR={tmp_path}/none"])
    assert done.returncode == 1 and "Set TMPDIR" in done.stderr


def sharded_ranks(endpoints, namespace, url):
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard
    from torch.distributed.tensor import Shard

    torch.distributed.init_process_group("gloo")
    cluster = es.connect(endpoints, namespace=namespace)
    model = build(norm=nn.LayerNorm)
    est.convert(model.item, cluster, es.Adagrad(lr=0.1), name="ranker.item")
    by_columns = model.tower.weight
    options = {"shard_placement_fn": lambda one: Shard(int(one is by_columns)), "ignored_params": {model.item.weight}}
    fully_shard(model, mesh=init_device_mesh("cpu", (2,)), **options)
    with est.Run(cluster, "ranker", model, local=torch.optim.Adam) as run:
        for name in ("first", "second"):
            for ids in run.batches(BATCHES):
                step(run, ids)
            if run.rank == 0:
                cluster.checkpoint(url, name)
            torch.distributed.barrier()


@pytest.mark.skipif(torch.__version__ < "2.7", reason="fully_shard() has no ignored_params")
def test_the_shards_of_a_layer_are_joined(small, name, url):
    launcher = ["-m", "torch.distributed.run", "--nproc_per_node=2"]
    launcher += ["--rdzv_backend=c10d", "--rdzv_endpoint=127.0.0.1:0", "--local-addr=127.0.0.1"]
    command = [*launcher, __file__, ",".join(small.endpoints), name, url]
    (done,) = forks.run_together(command, [{"GLOO_SOCKET_IFNAME": "lo"}])
    assert done.returncode == 0, done.stderr
    names = ("first", "second")
    models = [est.load(url, "ranker", build(norm=nn.LayerNorm), checkpoint=one, namespace=name) for one in names]
    check(es.compare(*names, url, namespace=name), *(model.state_dict() for model in models))


if __name__ == "__main__":
    sharded_ranks(*sys.argv[1:])
