#!/usr/bin/env bash
# Lint, Rust tests (with failpoints), doc tests and Python tests, all on one development build.
source "$(dirname "$0")/common.sh"

scripts/setup.sh test
use_rocksdb
cargo fmt --all --check
say "building the tests (after $SECONDS s)"
cargo build --lib --tests --examples "${WORKSPACE[@]}"

say "doc tests (after $SECONDS s)"
cargo test --doc "${WORKSPACE[@]}" --quiet

# Lint uses the time in which the tests wait. It locks the build directory, so nextest must not call cargo from here on.
scratch="$(mktemp -d)"
trap 'kill -- "-${lint:-}" 2> /dev/null || true; rm -rf "$scratch"' EXIT
cargo nextest list "${WORKSPACE[@]}" --list-type binaries-only --message-format json > "$scratch/binaries.json"
cargo metadata --locked --format-version 1 --no-deps > "$scratch/cargo.json"
built=(--binaries-metadata "$scratch/binaries.json" --cargo-metadata "$scratch/cargo.json")
set -m
chrt --idle 0 scripts/lint.sh < /dev/null > "$scratch/lint.log" 2>&1 &
lint=$!
set +m

export EVERSHARD_TEST_SKIPPED="$scratch/skipped"
export PROPTEST_RNG_SEED="${PROPTEST_RNG_SEED:-1}"

say "Rust tests that need a real disk (after $SECONDS s)"
on_disk='test(/^(kill_leader|all_killed|power_cut)::/) or (package(evershard-storage) and not binary(store_crash))'
cargo nextest run "${built[@]}" -E "$on_disk"

# The other tests would mostly wait for each other's fsync calls.
if [ -z "${TMPDIR:-}" ] && free="$(findmnt -nb -o AVAIL -O rw,nonoexec /dev/shm | tail -n 1)" && [ "$free" -gt $((6 << 30)) ]; then
    export TMPDIR=/dev/shm
fi
say "other Rust tests, with files in ${TMPDIR:-/tmp} (after $SECONDS s)"
cargo nextest run "${built[@]}" -E "not ($on_disk)"
if [ -s "$scratch/skipped" ]; then
    say "skipped on this machine:"
    sort -u "$scratch/skipped" | sed 's/^/  /' >&2
fi

say "Python tests (after $SECONDS s)"
use_development_package "$scratch"
"$VENV/bin/python" -m pytest -q -rfEs -n 3 --dist loadfile python/tests

say "lint (after $SECONDS s)"
wait "$lint" || { cat "$scratch/lint.log" >&2; fail "lint failed"; }
say "all passed in $SECONDS s"
