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
export EVERSHARD_CLIPPY=1 MALLOC_CONF=thp:always
build=(cargo build --lib --tests --examples "${WORKSPACE[@]}")
# Python's part runs while the build leaves a core idle. A pipeline runs both at once, and Ctrl-C reaches both.
lint_python >&2 | with_progress "building the tests" "${build[@]}" --timings
if is_tested_rust; then
    # This repeats the warnings, and prints nothing else.
    [ -z "$("${build[@]}" --quiet 2>&1)" ] || fail "rustc or clippy warned"
    mkdir -p "$CARGO_TARGET_DIR/unlinted"
    find "$CARGO_TARGET_DIR/unlinted" -maxdepth 1 -type f -print0 |
        xargs -0 -r -n 1 -P "$(nproc)" bash -c 'bash "$0" && rm -rf "$0" "$0.out"' || fail "clippy warned"
fi

if command -v cargo-deny > /dev/null; then
    cargo deny --offline check bans licenses sources
else
    say "cargo-deny is not installed: deny.toml was not checked (cargo install cargo-deny --locked)"
fi
