"""Writes the licence notices of the third-party code in Cargo packages: notices.py OUTPUT PACKAGE...

Cargo resolves features for the whole workspace, so the list can include crates that a release does not link.
"""

from __future__ import annotations

import json
import re
import subprocess
import sys
from pathlib import Path
from typing import Any

Package = dict[str, Any]

ROOT = Path(__file__).resolve().parents[1]
UPLOT = ROOT / "src/api/dashboard/assets/vendor"
LICENCE_FILE = re.compile(r"(un)?licen[cs]e|copying|copyright|notice", re.IGNORECASE)
# These crates also contain the GPL, as an alternative licence or for programs that are not compiled.
SELECTED_FILES = {
    "librocksdb-sys": ["rocksdb/LICENSE.Apache", "rocksdb/LICENSE.leveldb", "rocksdb/util/xxhash.h"],
    "lz4-sys": ["LICENSE", "liblz4/lib/LICENSE"],
    "zstd-sys": ["LICENSE", "LICENSE.BSD-2-Clause", "LICENSE.BSD-3-Clause", "zstd/LICENSE"],
}
HEADER = """\
Evershard's programs and Python module contain third-party code. Each text below follows the components that
it applies to. RocksDB is used under Apache-2.0, and zstd under BSD-3-Clause. The source of each crate under
MPL-2.0 is unmodified, and available from Cargo's default registry under its name and version.
"""


def read(path: Path) -> str:
    """The text of a licence file, or the licence comment of a C header."""
    text = path.read_text(encoding="utf-8", errors="replace")
    if path.suffix == ".h":
        return next(comment for comment in re.findall(r"/\*.*?\*/", text, re.DOTALL) if "Redistribution" in comment)
    return text.strip("\n")


def cargo_metadata() -> dict[str, Any]:
    host = subprocess.check_output(["rustc", "--print", "host-tuple"], cwd=ROOT, text=True).strip()
    command = ["cargo", "metadata", "--locked", "--format-version=1", f"--filter-platform={host}"]
    return json.loads(subprocess.check_output(command, cwd=ROOT))


def dependencies(metadata: dict[str, Any], names: list[str]) -> list[Package]:
    """The third-party crates that the named packages link: no macros, and no build or test dependencies."""
    packages = {package["id"]: package for package in metadata["packages"]}
    edges = {node["id"]: node["deps"] for node in metadata["resolve"]["nodes"]}
    members = {packages[key]["name"]: key for key in metadata["workspace_members"]}
    pending, linked = [members[name] for name in names], set()
    while pending:
        key = pending.pop()
        if key not in linked and not any("proc-macro" in target["kind"] for target in packages[key]["targets"]):
            linked.add(key)
            pending += [edge["pkg"] for edge in edges[key] if any(use["kind"] is None for use in edge["dep_kinds"])]
    return [packages[key] for key in sorted(linked - set(members.values()))]


def licence_files(package: Package) -> dict[str, str]:
    """Texts by path. Subdirectories hold those of bundled libraries."""
    directory = Path(package["manifest_path"]).parent
    names = SELECTED_FILES.get(package["name"]) or sorted(
        str(path.relative_to(directory))
        for path in directory.rglob("*")
        if LICENCE_FILE.match(path.name) and path.suffix not in (".rs", ".h") and path.is_file()
    )
    return {name: read(directory / name) for name in names}


def declared_licence(package: Package, others: list[Package]) -> dict[str, str]:
    """For a crate published without licence files: those of a crate from its repository, or the standard terms."""
    for other in others:
        related = all(package[key] and package[key] == other[key] for key in ("repository", "license"))
        if related and (files := licence_files(other)):
            return {f"{name} of {other['name']}": text for name, text in files.items()}
    choices = re.split(r" OR |/", package["license"] or "")
    label = f"standard terms; by {', '.join(package['authors']) or 'its authors'}"
    if "Apache-2.0" in choices:
        return {label: apache_terms()}
    if "MIT" in choices:
        text = read(UPLOT / "LICENSE")
        return {label: text[text.index("Permission is hereby granted") :]}
    sys.exit(f"{package['name']} has no licence file: add the text of {package['license']} to scripts/notices.py.")


def apache_terms() -> str:
    return read(ROOT / "LICENSE").partition("APPENDIX")[0].rstrip()


def notices(packages: list[Package]) -> str:
    components = {
        apache_terms(): ["The Rust standard library (MIT OR Apache-2.0)"],
        read(UPLOT / "LICENSE"): [f"uPlot {read(UPLOT / 'VERSION').split()[1]} (MIT)"],
    }
    for package in packages:
        title = f"{package['name']} {package['version']} ({package['license']})"
        for name, text in (licence_files(package) or declared_licence(package, packages)).items():
            components.setdefault(text, []).append(f"{title}: {name}")
    return HEADER + "".join("\n".join(["", "=" * 80, *names, "-" * 80, text, ""]) for text, names in components.items())


if __name__ == "__main__":
    if len(sys.argv) < 3:
        sys.exit(__doc__)
    Path(sys.argv[1]).write_text(notices(dependencies(cargo_metadata(), sys.argv[2:])), encoding="utf-8")
