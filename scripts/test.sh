#!/usr/bin/env bash
# Lint, Rust tests (with failpoints), doc tests and Python tests, all on one development build.
source "$(dirname "$0")/common.sh"

scripts/lint.sh
use_rocksdb

scratch="$(mktemp -d)"
trap 'rm -rf "$scratch"' EXIT
export EVERSHARD_TEST_SKIPPED="$scratch/skipped"
export PROPTEST_RNG_SEED="${PROPTEST_RNG_SEED:-1}"

on_disk='test(/^(kill_leader|all_killed|power_cut)::/) or (package(evershard-storage) and not binary(store_crash))'
untimed='binary(=simulation) or binary_id(evershard-simulator::histories) or (package(evershard-meta) and test(/^decisions::/))'

# On a disk, most tests would wait for each other's fsync calls.
disk="${TMPDIR:-/tmp}"
if [ -z "${TMPDIR:-}" ] && free="$(findmnt -nb -o AVAIL -O rw,nonoexec /dev/shm | tail -n 1)" && [ "$free" -gt $((6 << 30)) ]; then
    export TMPDIR=/dev/shm
fi

# These use no real clock, so they can take what the others leave of the cores.
untimed_tests() {
    nice -n 7 cargo nextest run "${WORKSPACE[@]}" --profile background -E "$untimed" &&
        nice -n 7 cargo test --doc "${WORKSPACE[@]}" --quiet
}

timed_tests() {
    local status=0
    say "Rust tests that need a real disk (after $SECONDS s)"
    TMPDIR="$disk" cargo nextest run "${WORKSPACE[@]}" -E "$on_disk" || status=1
    say "other Rust tests, with files in ${TMPDIR:-/tmp} (after $SECONDS s)"
    cargo nextest run "${WORKSPACE[@]}" -E "not ($on_disk or $untimed)" || status=1
    say "Python tests (after $SECONDS s)"
    use_development_package "$scratch"
    "$VENV/bin/python" -m pytest -q -rfEs --durations 10 -n 3 --dist loadfile python/tests || status=1
    say "simulations, model checks and doc tests, which ran meanwhile (after $SECONDS s)"
    return "$status"
}

# A pipeline runs both at once, and Ctrl-C reaches both.
trap 'exit 130' INT
status=0
untimed_tests > "$scratch/untimed" 2>&1 | (trap 'exit 130' INT && timed_tests) || status=$?
cat "$scratch/untimed" >&2
if [ -s "$scratch/skipped" ]; then
    say "skipped on this machine:"
    sort -u "$scratch/skipped" | sed 's/^/  /' >&2
fi
[ "$status" -eq 0 ] || fail "tests failed: see the summaries above"
say "all passed in $SECONDS s"
