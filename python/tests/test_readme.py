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
    performance = README.partition("## Performance")[2].partition("\n## ")[0]
    rows = re.findall(r"^\| .*\n(?!\|-)", performance + "\n", re.MULTILINE)
    bullets = re.findall(r"^- .*(?:\n  .*)*", performance, re.MULTILINE)
    assert rows
    numbers = re.compile(r"\d+(?:[.,]\d+)*").findall
    for claim in rows + bullets:
        anchors = re.findall(r"performance\.md#([\w-]+)", claim)
        assert len(anchors) == 1, f"link the section with the measurement: {claim}"
        assert set(numbers(claim)) <= set(numbers(sections[anchors[0]])), claim
