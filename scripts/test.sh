#!/usr/bin/env bash
# The core tier of tests/tiers.toml, on the demo's build: failover, a restore, a chaos check, training, and the core unit tests.
source "$(dirname "$0")/testing.sh"

WITHOUT_PYTHON=1 scripts/setup.sh core
use_rocksdb
# PyTorch installs while the build leaves a core idle. A pipeline runs both at once, and Ctrl-C reaches both.
nice -n 19 scripts/setup-python.sh core >&2 | build_programs

on_servers() {
    step "Python tests on real servers, while the unit tests compile" python_tests core --disable-warnings
    say "unit tests (after $SECONDS s)"
}

unit_tests() {
    local packages
    mapfile -t packages < <(tiers packages)
    # Failpoints are global to a process, so its tests run one at a time.
    TMPDIR="$memory" step "unit tests of ${packages[*]}" nice -n 7 \
        cargo test "${TESTING[@]}" -p evershard-features "${packages[@]/#/--package=}" --lib --no-fail-fast -- --quiet --test-threads 1
}

beside on_servers unit_tests
finish
say "that was the core. It left these to other commands:"
cat >&2 <<TEXT
  make test-all   lint, simulations, the fault matrix, and the other Rust and Python tests; every change must pass it
  make test-long  matrices and long histories; before a release, and after a change to their subject
  make help       lists the tests that need other software, such as buckets, Docker or training frameworks
TEXT
