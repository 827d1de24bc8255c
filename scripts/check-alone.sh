#!/usr/bin/env bash
# Checks that each package which users build by itself compiles without the others.
# Cargo unites the features of all packages in a command, so a workspace build hides one that a package does not request.
source "$(dirname "$0")/common.sh"

use_rocksdb
check() { cargo check --locked --quiet --package "$@" || fail "does not compile alone: $*"; }

for package in evershard evershardctl evershard-{doctor,chaos,bench,client,python}; do
    check "$package"
done
check evershard --no-default-features
check evershardctl --no-default-features
