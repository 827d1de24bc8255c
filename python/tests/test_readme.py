"""Runs the README's example, and compares its figures with their source."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import pytest

ROOT = Path(__file__).resolve().parents[2]
README = (ROOT / "README.md").read_text(encoding="utf-8")


def test_the_example_trains_through_a_server_kill(binary: str, capsys: Any) -> None:
    (example,) = re.findall(r"```python\n(.*?)```", README, re.DOTALL)
    exec(example, {})
    first, *_, last = map(float, re.findall(r"loss (\S+)", capsys.readouterr().out))
    stated = re.search(r"falls from (\S+), which is guessing, to (\S+)\.", " ".join(README.split()))
    assert [first, last] == pytest.approx([float(stated[1]), float(stated[2])], abs=0.03)


def test_each_headline_figure_is_in_its_section_of_the_measurements() -> None:
    page = (ROOT / "docs/reference/performance.md").read_text(encoding="utf-8")
    sections = {text.partition("\n")[0].lower().replace(" ", "-"): text for text in page.split("\n## ")}
    rows = re.findall(r"^\| .*", README.partition("## Performance")[2].partition("\n## ")[0], re.MULTILINE)[1:]
    sources = ["training", "training", "throughput", "large-tables", "failover"]
    assert len(rows) == len(sources)
    numbers = re.compile(r"\d+(?:\.\d+)*").findall
    for row, anchor in zip(rows, sources):
        assert set(numbers(row)) <= set(numbers(sections[anchor])), row
