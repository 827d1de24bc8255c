"""The licence notices that scripts/notices.py writes for the packages."""

import runpy
from pathlib import Path

import pytest

SCRIPT = runpy.run_path(str(Path(__file__).resolve().parents[3] / "scripts/notices.py"))


def test_linked_crates_and_bundled_libraries_have_their_notices() -> None:
    programs = ["evershard", "evershardctl", "evershard-doctor", "evershard-chaos", "evershard-python"]
    packages = SCRIPT["dependencies"](SCRIPT["cargo_metadata"](), programs)
    names = {package["name"] for package in packages}
    assert {"openraft", "parquet", "pyo3"} <= names
    assert not {"evershard-raft", "proptest", "bindgen", "serde_derive"} & names

    text = SCRIPT["notices"](packages)
    assert all(f"\n{name} " in text for name in names)
    assert "GNU GENERAL PUBLIC LICENSE" not in text
    for source, words in {
        "rocksdb/LICENSE.Apache": "Apache License",
        "rocksdb/LICENSE.leveldb": "The LevelDB Authors",
        "rocksdb/util/xxhash.h": "Yann Collet",
        "jemalloc/COPYING": "Jason Evans",
        "liblz4/lib/LICENSE": "Yann Collet",
        "zstd/LICENSE": "Meta Platforms",
        "mimalloc/LICENSE": "Microsoft Corporation",
        "uPlot": "Leon Sorokin",
    }.items():
        assert any(source in section and words in section for section in text.split("=" * 80)), source


def test_a_crate_without_a_known_licence_text_stops_the_build(tmp_path: Path) -> None:
    package = {"name": "bare", "version": "1.0.0", "license": "MIT AND Zlib", "repository": None, "authors": []}
    with pytest.raises(SystemExit, match="bare has no licence file"):
        SCRIPT["notices"]([{**package, "manifest_path": tmp_path / "Cargo.toml"}])
