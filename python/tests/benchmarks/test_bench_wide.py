"""`make bench-wide` runs, counts every process, and fills its part of the performance page."""

import subprocess
import sys
from functools import partial
from pathlib import Path

import pytest

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "bench"))

import cli
import page
import page_text
import recording
import wide
import wide_meter
from wide_meter import Cost

TEMPLATE = (page.HERE / "templates/performance.md").read_text()
PLACES = [place.partition("|")[0] for place in page_text.PLACE.findall(TEMPLATE) if place.startswith("wide ")]
FIGURES = [name for name in PLACES if name != "wide date"]


def run_tiny(cases, tmp_path, monkeypatch):
    monkeypatch.setenv(recording.VARIABLE, str(tmp_path / "figures"))
    cli.main("wide", *cases, "--sizes", "tiny", "--turns", "1")
    figures = recording.read([tmp_path / "figures"])
    assert all(value > 0 for values in figures.values() for value in values)
    return {name.rpartition(", ")[0] for name in figures}


def test_a_case_of_each_kind_runs(binary, tmp_path, monkeypatch, capsys):
    names = run_tiny(["new-rows", "start", "admin"], tmp_path, monkeypatch)
    assert {"wide pull of new rows", "wide restart", "wide evershardctl status"} <= names
    assert "| a step and torch.save " in capsys.readouterr().out


def test_all_cases_run_and_give_the_figures_of_the_page(binary, tmp_path, monkeypatch):
    on_page = page.WIDE_CASES.split()
    assert {name.rpartition(", ")[0] for name in FIGURES} <= run_tiny(on_page, tmp_path, monkeypatch)
    sizes = {str(size) for name in on_page for size in wide.ALL_CASES[name].sizes}
    assert {name.rpartition(", ")[2].removesuffix(" cpu") for name in FIGURES} <= sizes
    run_tiny([name for name in wide.ALL_CASES if name not in on_page], tmp_path, monkeypatch)


def test_a_process_counts_once_even_if_it_ends_meanwhile():
    burn = "import time\nend = time.process_time() + {}\nwhile time.process_time() < end: pass\n"
    script = burn.format(0.3) + "print(flush=True)\ninput()\n" + burn.format(0.1)
    with subprocess.Popen([sys.executable, "-c", script], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as child:
        child.stdout.readline()
        cost = wide_meter.cost_with(partial(child.communicate, b"\n", 60), [child.pid])
    assert 100 <= cost.others < 300


def test_growth_is_per_unit_of_size():
    small = wide.Result("scan", 10, [Cost(1, 3)], "pull", [Cost(2)])
    large = wide.Result("scan", 100, [Cost(40, 40)], "pull", [Cost(20)])
    assert wide.rows_of([large, small], "rows") == [
        ["scan", "10 rows", "4.00", "75%", "", "pull", "2.00", "2.00"],
        ["scan", "100 rows", "80.00", "50%", "2.00", "pull", "20.00", "4.00"],
    ]


def test_only_its_own_section_of_the_page_is_written():
    before, after = "# Performance\n\n## Restarts\n\nText.\n", "\n## Accuracy\n\nMore text.\n"
    first = wide.with_section(before + after, {key: [11.0, 13.0] for key in FIGURES})
    second = wide.with_section(first, {key: [21.0, 23.0] for key in FIGURES})
    assert second.startswith(f"{before}\n{wide.SECTION}\n") and second.endswith(f".\n{after}")
    assert "12 (11 to 13)" in first and "22 (21 to 23)" in second and "(11 to 13)" not in second
    with pytest.raises(page_text.MissingFigure):
        wide.with_section(first, {})
