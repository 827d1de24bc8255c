#!/usr/bin/env bash
# rustfmt, clippy, ruff and mypy; warnings are errors. cargo-deny too, where it is installed.
source "$(dirname "$0")/common.sh"

WITHOUT_PYTHON=1 scripts/setup.sh test
use_rocksdb
cargo fmt --all --check

lint_python() {
    nice -n 19 scripts/setup-python.sh test
    nice -n 19 scripts/lint-python.sh || fail "ruff or mypy failed"
}

# Clippy runs as part of the test build (scripts/rustc.sh). Huge pages make the compiler faster.
build=(cargo build --lib --tests --examples "${WORKSPACE[@]}")
# Python's part runs while the build leaves a core idle. A pipeline runs both at once, and Ctrl-C reaches both.
lint_python >&2 | MALLOC_CONF=thp:always "${build[@]}" --timings
# This repeats the warnings, and prints nothing else.
[ -z "$("${build[@]}" --quiet 2>&1)" ] || fail "rustc or clippy warned"

if command -v cargo-deny > /dev/null; then
    cargo deny --offline check bans licenses sources
else
    say "cargo-deny is not installed: deny.toml was not checked (cargo install cargo-deny --locked)"
fi
