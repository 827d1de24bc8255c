#!/usr/bin/env bash
# rustfmt, clippy, ruff and mypy; warnings are errors. cargo-deny too, where it is installed.
source "$(dirname "$0")/common.sh"

WITHOUT_PYTHON=1 scripts/setup.sh test
use_rocksdb
if is_tested_rust; then
    cargo fmt --all --check
else
    say "this is not Rust $TESTED_RUST: rustfmt and clippy are skipped, and warnings are allowed"
fi

lint_python() {
    nice -n 19 scripts/setup-python.sh test
    nice -n 19 scripts/lint-python.sh || fail "ruff or mypy failed"
}

# Clippy runs as part of the test build (scripts/rustc.sh). Huge pages make the compiler faster.
build=(cargo build --lib --tests --examples "${WORKSPACE[@]}")
# Python's part runs while the build leaves a core idle. A pipeline runs both at once, and Ctrl-C reaches both.
lint_python >&2 | MALLOC_CONF=thp:always "${build[@]}" --timings
# This repeats the warnings, and prints nothing else.
if is_tested_rust && [ -n "$("${build[@]}" --quiet 2>&1)" ]; then fail "rustc or clippy warned"; fi

if command -v cargo-deny > /dev/null; then
    cargo deny --offline check bans licenses sources
else
    say "cargo-deny is not installed: deny.toml was not checked (cargo install cargo-deny --locked)"
fi
