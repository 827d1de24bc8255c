"""`make bench-page` states what was measured, and continues after an interruption."""

import sys
from pathlib import Path

import pytest

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "bench"))

import page
import page_text
import recording

FAKE = """import pathlib, sys
sys.path.insert(0, {bench!r})
import recording
runs = pathlib.Path(__file__).with_name("runs")
runs.write_text(runs.read_text() + "x")
recording.add("step", len(runs.read_text()))
sys.exit(len(runs.read_text()) == 2)
"""


@pytest.mark.parametrize(
    ("form", "values", "text"),
    [
        ("ms", [66.6, 70.2, 65.1], "67 ms (65 to 70)"),
        ("s", [0.391, 0.412], "0.40 s (0.39 to 0.41)"),
        ("s|median", [7.66, 7.7, 9], "7.7 s"),
        ("ratio", [1.104, 1.2, 1.08], "1.10 (1.08 to 1.20)"),
        ("%", [0.12, 0.16], "14% (12 to 16)"),
        ("auc", [-0.00001, 0.0003, 0.00012], "0.0001 (0.0000 to 0.0003)"),
        ("", [0, 0], "0 (0 to 0)"),
    ],
)
def test_a_figure_is_a_median_with_its_range(form, values, text):
    assert page_text.fill(f"{{{{date}}}}: {{{{step|{form}}}}}", {"step": values}, {"date": "today"}) == f"today: {text}"


@pytest.mark.parametrize("figures", [{}, {"step": [1.0]}])
def test_a_figure_without_a_range_is_refused(figures):
    with pytest.raises(page_text.MissingFigure, match="'step'"):
        page_text.fill("{{step|ms}}", figures, {})


def test_the_page_has_each_figure_once_and_the_readme_no_other():
    texts = [(page.HERE / "templates" / name).read_text() for name in page.TEMPLATES]
    on_page, in_readme = ([one.partition("|")[0] for one in page_text.PLACE.findall(text)] for text in texts)
    assert len(set(on_page)) == len(on_page)
    assert set(in_readme) | page.BENCHMARKS.keys() <= set(on_page)


def test_only_finished_runs_of_this_build_count(tmp_path, monkeypatch):
    (tmp_path / "__main__.py").write_text(FAKE.format(bench=str(page.HERE)))
    (tmp_path / "runs").touch()
    monkeypatch.setattr(page, "HERE", tmp_path)

    def measure(build):
        page.open_progress(tmp_path / "progress", build)
        return recording.read(page.measure("fake", page.Benchmark("fake", repeats=2), tmp_path / "progress"))

    with pytest.raises(SystemExit, match="fake has failed"):
        measure("first")
    assert measure("first") == measure("first") == {"step": [1, 3]}
    assert measure("second") == {"step": [4, 5]}
