"""Runs the README's example, and compares its figures with their source."""

from __future__ import annotations

import re
import runpy
from pathlib import Path
from typing import Any

import pytest

from evershard.demo import report

ROOT = Path(__file__).resolve().parents[3]
README = (ROOT / "README.md").read_text(encoding="utf-8")


def test_the_example_trains_through_a_server_kill(binary: str, capsys: Any) -> None:
    (example,) = re.findall(r"```python\n(.*?)```", README, re.DOTALL)
    file = ROOT / "examples/first_run.py"
    assert file.read_text(encoding="utf-8").partition('"""\n\n')[2] == example
    runpy.run_path(str(file))
    first, *_, last = map(float, re.findall(r"loss (\S+)", capsys.readouterr().out))
    stated = re.search(r"falls from (\S+), which is guessing, to (\S+)\.", " ".join(README.split()))
    assert [first, last] == pytest.approx([float(stated[1]), float(stated[2])], abs=0.03)


def test_the_verdict_is_what_the_demo_prints() -> None:
    run = {"auc": 0.77, "bits": "equal", "rows_per_s": 1, "steps_per_s": 1}
    found = {"with_kills": run, "undisturbed": run, "staleness": 0, "ddp": True, "gaps": {"p50_ms": None}}
    found |= dict.fromkeys(["nodes", "shards", "workers", "seconds", "kills_wanted", "rank_kills_wanted"], 0)
    found |= {"kills": [], "rank_kills": [], "scrub": {"equal": True, "shards": 8}}
    found["audit"] = dict.fromkeys(["pushes", "rows", "lost_units", "doubled_units", "errors"], 0)
    assert re.findall(r"```text\n(.*)\n```", README) == [report.text(found).splitlines()[-1].strip()]


def test_the_status_has_the_version() -> None:
    version = re.search(r'(?m)^version = "(.*)"', (ROOT / "Cargo.toml").read_text(encoding="utf-8"))[1]
    assert f"This is version {version}," in README


def test_each_headline_figure_is_in_its_section_of_the_measurements() -> None:
    page = (ROOT / "docs/reference/performance.md").read_text(encoding="utf-8")
    sections = {text.partition("\n")[0].lower().replace(" ", "-"): text for text in page.split("\n## ")}
    performance = README.partition("## Performance")[2].partition("\n## ")[0]
    rows = re.findall(r"^\| .*\n(?!\|-)", performance + "\n", re.MULTILINE)
    bullets = re.findall(r"^- .*(?:\n  .*)*", performance, re.MULTILINE)
    assert rows
    numbers = re.compile(r"\d+(?:[.,]\d+)*").findall
    for claim in rows + bullets:
        anchors = re.findall(r"performance\.md#([\w-]+)", claim)
        assert len(anchors) == 1, f"link the section with the measurement: {claim}"
        assert set(numbers(claim)) <= set(numbers(sections[anchors[0]])), claim
