"""Runs the README's example, and compares its figures with their source."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[2]
README = (ROOT / "README.md").read_text(encoding="utf-8")


def test_the_example_trains_through_a_server_kill(binary: str) -> None:
    (example,) = re.findall(r"```python\n(.*?)```", README, re.DOTALL)
    names: dict[str, Any] = {}
    exec(example, names)
    assert names["loss"].item() < names["labels"].var().item() / 10


def test_each_headline_figure_is_in_the_section_that_it_links_to() -> None:
    page = (ROOT / "docs/reference/performance.md").read_text(encoding="utf-8")
    sections = {text.partition("\n")[0].lower().replace(" ", "-"): text for text in page.split("\n## ")}
    rows = re.findall(r"^(\|.*performance\.md#([\w-]+).*)", README, re.MULTILINE)
    assert rows
    numbers = re.compile(r"\d+(?:\.\d+)*").findall
    for row, anchor in rows:
        assert set(numbers(row)) <= set(numbers(sections[anchor])), row
