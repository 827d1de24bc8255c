#!/usr/bin/env bash
# Release binaries to bin/, the Python wheel into .venv.
source "$(dirname "$0")/common.sh"

scripts/setup.sh "${1:-build}"
if first_time release; then
    say "first build on this machine: RocksDB (5-8 minutes on 2 cores, once) and all dependencies (15-25 minutes)"
fi
use_static_rocksdb

"$VENV/bin/python" -c 'import hatchling' 2> /dev/null || {
    say "installing hatchling with pip into $VENV"
    "$VENV/bin/python" -m pip install --quiet --disable-pip-version-check "hatchling>=1.27,<2"
}

say "building the binaries and the wheel (release)"
rm -rf "$VENV/wheel"
# python/hatch_build.py runs cargo. The wheel gets stripped copies; those in bin/ keep their symbols.
EVERSHARD_WHEEL_PROFILE=release EVERSHARD_WHEEL_ALSO=evershard-bench \
    "$VENV/bin/python" -m hatchling build --target wheel --directory "$VENV/wheel"
mkdir -p bin
for binary in evershard evershardctl evershard-doctor evershard-bench evershard-chaos; do
    built="$CARGO_TARGET_DIR/release/$binary"
    [ "$binary" != evershard ] || built="${EVERSHARD_WHEEL_SERVER:-$built}"
    # A running cluster keeps the file it started from: replace, never overwrite.
    if ! cmp -s "$built" "bin/$binary"; then
        cp "$built" "bin/.$binary.new"
        mv "bin/.$binary.new" "bin/$binary"
    fi
done

wheel="$(ls "$VENV"/wheel/*.whl)"
digest="$(sha256sum "$wheel" | cut -d' ' -f1)"
if [ "$(cat "$VENV/.evershard-wheel" 2> /dev/null || true)" != "$digest" ]; then
    "$VENV/bin/python" -m pip install --quiet --disable-pip-version-check --force-reinstall --no-deps "$wheel"
    echo "$digest" > "$VENV/.evershard-wheel"
fi
say "bin/evershard, bin/evershardctl, bin/evershard-doctor, bin/evershard-bench, bin/evershard-chaos; the wheel is in $VENV"
