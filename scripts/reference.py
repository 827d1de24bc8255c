"""Writes the generated pages of docs/reference/: `make reference`.

Usage: reference.py DIRECTORY, where the directory has the built programs.
"""

from __future__ import annotations

import sys
from pathlib import Path

import reference_commands
import reference_python
import reference_server

ROOT = Path(__file__).resolve().parents[1]


def pages(programs: Path) -> dict[Path, str]:
    """The text of each generated page."""
    bodies = {
        **{name: ("docstrings", body) for name, body in reference_python.pages(ROOT / "python").items()},
        "cli.md": ("help texts", reference_commands.page(programs, ROOT / "python/evershard")),
        "configuration.md": ("the server's `settings!`", reference_server.settings_page(ROOT / "src")),
        "metrics.md": ("the server's `define!`", reference_server.metrics_page(ROOT / "src")),
    }
    header = "<!-- Generated from {} by `make reference`. Do not edit. -->\n\n"
    return {
        ROOT / "docs/reference" / name: header.format(source) + body + "\n"
        for name, (source, body) in bodies.items()
    }


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    for path, text in pages(Path(sys.argv[1])).items():
        path.write_text(text, encoding="utf-8")
