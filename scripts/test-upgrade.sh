#!/usr/bin/env bash
# Upgrades a cluster from a release under load, then runs that release's client tests against new servers.
# RELEASE is its version, by default the latest.
# RELEASE_DIR names a built release (bin/ and the unpacked wheel) and EVERSHARD_BIN a new server, with
# evershardctl beside it. What is not named is built.
source "$(dirname "$0")/common.sh"

version="${RELEASE:-0.6.0}"
# Each release's build script leaves the wheel in another directory.
case "$version" in
    0.1.0) commit=0b40d03 wheels=target/wheels ;;
    0.1.1) commit=5ff6ed7 wheels=.venv/wheel ;;
    0.2.0) commit=e8bce10e wheels=.venv/wheel ;;
    0.3.0) commit=90966e8d wheels=.venv/wheel ;;
    0.4.0) commit=f3924f70 wheels=.venv/wheel ;;
    0.5.0) commit=e80faad4 wheels=.venv/wheel ;;
    0.6.0) commit=333ac9e6 wheels=.venv/wheel ;;
    *) fail "RELEASE is 0.1.0, 0.1.1, 0.2.0, 0.3.0, 0.4.0, 0.5.0 or 0.6.0, not '$version'" ;;
esac
git cat-file -e "$commit" || fail "commit $commit is missing; a shallow clone needs git fetch --unshallow"
scripts/setup-python.sh test

release="$(realpath -m "${RELEASE_DIR:-$EVERSHARD_CACHE/release-$commit}")"
if [ -z "${RELEASE_DIR:-}" ] && [ ! -d "$release" ]; then
    say "building $version into $release, once"
    build="$release.build"
    mkdir -p "$build/result"
    git archive "$commit" | tar -x -C "$build"
    VENV=.venv CARGO_TARGET_DIR="$build/target" "$build/scripts/build.sh"
    "$VENV/bin/python" -m zipfile -e "$(find "$build/$wheels" -name '*.whl' -print -quit)" "$build/result"
    cp -r "$build/bin" "$build/result/"
    mv "$build/result" "$release"
    rm -rf "$build"
fi
[ -x "$release/bin/evershard" ] && [ -d "$release/evershard" ] || fail "$release lacks bin/evershard or evershard/"
[ -n "${EVERSHARD_BIN:-}" ] || scripts/build.sh
EVERSHARD_BIN="$(realpath -e "${EVERSHARD_BIN:-bin/evershard}")"
export EVERSHARD_BIN PYTHONPATH="$release"

scratch="$(mktemp -d)"
say "rolling upgrade from $version; after a failure, the server logs are in $scratch"
"$VENV/bin/python" python/tests/rolling_upgrade.py "$release/bin/evershard" "$EVERSHARD_BIN" "$scratch"

say "the client of $version against new servers"
git archive "$commit" python/tests | tar -x -C "$scratch"
"$VENV/bin/python" -m pytest -q --basetemp "$scratch/pytest" \
    "$scratch"/python/tests/test_{checkpoints,encodings,failover,job,optimizers,rules,table,tensor}.py
rm -rf "$scratch"
