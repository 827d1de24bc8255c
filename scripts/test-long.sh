#!/usr/bin/env bash
# The long tier of tests/tiers.toml: matrices and long histories.
source "$(dirname "$0")/testing.sh"

scripts/setup.sh test
use_rocksdb
build_programs evershard-doctor evershard-chaos
with_progress "building the tests" cargo nextest run "${WORKSPACE[@]}" --no-run
step "each program compiles alone" scripts/check-alone.sh

timed() {
    timed_rust_tests long
    step "Python tests" python_tests long
    say "simulations and model checks, which ran meanwhile (after $SECONDS s)"
}

untimed() { untimed_rust_tests long; }

beside timed untimed
say "the 20 slowest tests, in seconds that include waiting:"
tiers slowest 20 "$scratch"/*.xml >&2
finish
