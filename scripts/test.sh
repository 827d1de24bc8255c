#!/usr/bin/env bash
# Lint, Rust tests (with failpoints), doc tests and Python tests, all on one development build.
source "$(dirname "$0")/common.sh"

scripts/lint.sh
use_rocksdb

scratch="$(mktemp -d)"
trap 'rm -rf "$scratch"' EXIT
export EVERSHARD_TEST_SKIPPED="$scratch/skipped"
export PROPTEST_RNG_SEED="${PROPTEST_RNG_SEED:-1}"

say "doc tests, and Rust tests that need a real disk (after $SECONDS s)"
# The former use one core, and the latter mostly wait.
cargo test --doc "${WORKSPACE[@]}" --quiet > "$scratch/doc" 2>&1 &
doc_tests=$!
on_disk='test(/^(kill_leader|all_killed|power_cut)::/) or (package(evershard-storage) and not binary(store_crash))'
cargo nextest run "${WORKSPACE[@]}" -E "$on_disk"
wait "$doc_tests" || fail "doc tests failed: $(cat "$scratch/doc")"

# The other tests would mostly wait for each other's fsync calls.
if [ -z "${TMPDIR:-}" ] && free="$(findmnt -nb -o AVAIL -O rw,nonoexec /dev/shm | tail -n 1)" && [ "$free" -gt $((6 << 30)) ]; then
    export TMPDIR=/dev/shm
fi
say "other Rust tests, with files in ${TMPDIR:-/tmp} (after $SECONDS s)"
untimed='binary(=simulation) or (package(evershard-meta) and test(/^decisions::/))'
cargo nextest run "${WORKSPACE[@]}" -E "not ($on_disk or $untimed)"
if [ -s "$scratch/skipped" ]; then
    say "skipped on this machine:"
    sort -u "$scratch/skipped" | sed 's/^/  /' >&2
fi

say "Python tests, simulations and model checks (after $SECONDS s)"
use_development_package "$scratch"
# The latter two use no real clock, so they can take what the Python tests leave of the cores. Ctrl-C reaches a whole pipeline.
status=0
nice -n 15 cargo nextest run "${WORKSPACE[@]}" --profile background -E "$untimed" > "$scratch/untimed" 2>&1 |
    "$VENV/bin/python" -m pytest -q -rfEs --durations 10 -n 3 --dist loadfile python/tests || status=$?
cat "$scratch/untimed" >&2
[ "$status" -eq 0 ] || fail "tests failed: see the two summaries above"
say "all passed in $SECONDS s"
