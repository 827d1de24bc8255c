#!/usr/bin/env bash
# rustfmt, clippy, ruff and mypy; warnings are errors. cargo-deny too, where it is installed.
source "$(dirname "$0")/common.sh"

scripts/setup.sh test
use_rocksdb
cargo fmt --all --check
cargo clippy "${WORKSPACE[@]}" --all-targets -- -D warnings
scripts/lint-python.sh
if command -v cargo-deny > /dev/null; then
    cargo deny --offline check bans licenses sources
else
    say "cargo-deny is not installed: deny.toml was not checked (cargo install cargo-deny --locked)"
fi
