#!/usr/bin/env bash
# What `make test-all` runs after `make test`: lint, doc tests, and the gate tier of tests/tiers.toml.
source "$(dirname "$0")/testing.sh"

use_rocksdb
# The browser and the linters install while the last programs compile.
scripts/setup.sh test >&2 | EVERSHARD_CLIPPY=1 build_programs evershard-doctor evershard-chaos

# The Python tests often wait, and the compiler takes what they leave of the cores.
step "Python tests" python_tests gate >&2 | step "lint" nice -n 19 scripts/lint.sh

timed() {
    timed_rust_tests gate
    say "simulations, model checks and doc tests, which ran meanwhile (after $SECONDS s)"
}

untimed() {
    untimed_rust_tests gate
    step "doc tests" nice -n 7 cargo test --doc "${WORKSPACE[@]}" --quiet
    step "the check of the tiers" tiers check cargo nextest list "${WORKSPACE[@]}"
}

beside timed untimed
say "the gate's 20 slowest tests, in seconds that include waiting:"
tiers slowest 20 "$scratch"/*.xml >&2
finish
