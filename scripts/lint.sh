#!/usr/bin/env bash
# rustfmt, clippy, ruff and mypy; warnings are errors. cargo-deny too, where it is installed.
source "$(dirname "$0")/common.sh"

scripts/setup.sh test
use_rocksdb
cargo fmt --all --check
scripts/lint-python.sh &
python_lint=$!

# Clippy runs as part of the test build (scripts/rustc.sh). Huge pages make the compiler faster.
build=(cargo build --lib --tests --examples "${WORKSPACE[@]}")
MALLOC_CONF=thp:always "${build[@]}" --timings
# This repeats the warnings, and prints nothing else.
[ -z "$("${build[@]}" --quiet 2>&1)" ] || fail "rustc or clippy warned"
wait "$python_lint" || fail "ruff or mypy failed"

if command -v cargo-deny > /dev/null; then
    cargo deny --offline check bans licenses sources
else
    say "cargo-deny is not installed: deny.toml was not checked (cargo install cargo-deny --locked)"
fi
