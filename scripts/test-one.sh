#!/usr/bin/env bash
# Builds and runs one test binary: scripts/test-one.sh FOLDER [FILTER]...
# FOLDER is a package, for its unit tests (src/shard), or an integration test (tests/cluster, raft/tests/simulation).
# It can also be a file of Python tests, optionally with ::NAME. The filter is then an expression for pytest -k.
source "$(dirname "$0")/common.sh"

[ -n "${1:-}" ] || fail "name a package or a test, for example: make one IN=src/shard ONLY=duplicates"
if [[ "${1%%::*}" = *.py || "$1" = python/tests* ]]; then
    [ -e "${1%%::*}" ] || fail "${1%%::*} does not exist"
    scripts/setup.sh test
    use_rocksdb
    build_programs evershard-doctor evershard-chaos
    package="$(mktemp -d)"
    trap 'rm -rf "$package"' EXIT
    use_development_package "$package"
    "$VENV/bin/python" -m pytest "$1" -k "${*:2}"
    exit
fi

place="$(realpath -m --relative-to=. "${1%.rs}")"
shift
package_in() { sed -n '/^\[package\]/,$s/^name = "\(.*\)"/\1/p' "$1/Cargo.toml" | head -n 1; }

programs=()
if [[ "$place" =~ ^(.+/)?tests/([^/]+)$ ]] && [ -e "$place.rs" -o -e "$place/main.rs" ]; then
    owner="${BASH_REMATCH[1]:-tests}" target=(--test "${BASH_REMATCH[2]}")
    [ "$place" != tests/simulation ] || owner=.
    [ "$place" != tests/cluster ] || programs=(evershard evershardctl evershard-doctor evershard-chaos)
    [ "$owner" != tools/simulator/ ] || programs=(evershard evershard-chaos)
elif [ "$place" = src ] || [ "$place" = src/server ]; then
    owner=. target=(--lib)
elif [ -e "$place/Cargo.toml" ] && [ -e "$place/lib.rs" -o -e "$place/src/lib.rs" ]; then
    owner="$place" target=(--lib)
elif [ -e "$place/Cargo.toml" ] && [ -e "$place/src/main.rs" ]; then
    owner="$place" target=(--bins)
else
    fail "$place is neither a package with unit tests, such as src/shard, nor a test, such as tests/cluster or a Python file"
fi

command -v cargo-nextest > /dev/null && [ -x "$VENV/bin/python" ] || scripts/setup.sh test
use_rocksdb
[ "${#programs[@]}" -eq 0 ] || cargo build "${WORKSPACE[@]}" "${programs[@]/#/--bin=}" "${target[@]}"
# The first package only supplies the features of the whole workspace.
exec cargo nextest run "${TESTING[@]}" -p evershard-features -p "$(package_in "$owner")" "${target[@]}" "$@"
