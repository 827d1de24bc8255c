"""MkDocs hooks that build the site from pages written to be read in the repository.

README.md becomes the home page, so docs/README.md gets another name. Files outside docs/ that a page links to are
copied into the site.
"""

from __future__ import annotations

import posixpath
import re
from pathlib import Path
from typing import Any

from mkdocs.structure.files import File  # type: ignore[import-not-found]

ROOT = Path(__file__).resolve().parents[1]
# Code is matched first, so that links inside it are skipped. Group 1 is the path of a relative link.
LINK = re.compile(r"```.*?```|`[^`]*`|\]\(([^):#]+)(?=[)#])", re.DOTALL)
RENAMED = {"README.md": "index.md", "docs/README.md": "contents.md"}


def site_path(path: str) -> str:
    return RENAMED.get(path, path.removeprefix("docs/"))


def repository_path(file: Any) -> str:
    return Path(file.abs_src_path).resolve().relative_to(ROOT).as_posix()


def target(page: str, link: str) -> str:
    return posixpath.normpath(posixpath.join(posixpath.dirname(page), link))


def on_files(files: Any, config: Any) -> None:
    pending = ["README.md", *map(repository_path, files.documentation_pages())]
    files.remove(files.get_file_from_path("README.md"))
    seen = set()
    while pending:
        path = pending.pop()
        # MkDocs reports the links to missing files.
        if path in seen or not (ROOT / path).is_file():
            continue
        seen.add(path)
        if path in RENAMED or not path.startswith("docs/"):
            files.append(File.generated(config, site_path(path), abs_src_path=str(ROOT / path)))
        if path.endswith(".md"):
            links = LINK.findall((ROOT / path).read_text(encoding="utf-8"))
            pending.extend(target(path, link) for link in links if link)


def on_page_markdown(markdown: str, page: Any, **_: Any) -> str:
    def relink(match: re.Match[str]) -> str:
        if not match[1]:
            return match[0]
        path = site_path(target(repository_path(page.file), match[1]))
        return "](" + posixpath.relpath(path, posixpath.dirname(page.file.src_uri) or ".")

    return LINK.sub(relink, markdown)
