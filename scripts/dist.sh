#!/usr/bin/env bash
# Writes the wheel, the sdist and a tarball of the wheel's binaries to dist/, with their checksums.
# PGO=0 skips the two further builds that optimize the server with a profile.
source "$(dirname "$0")/common.sh"

use_portable_toolchain
scripts/build.sh
if [ "${PGO:-1}" != 0 ]; then
    server="$(scripts/guided-server.sh)"
    [ -z "$server" ] || EVERSHARD_WHEEL_SERVER="$server" scripts/build.sh
fi
python="$VENV/bin/python"
"$python" -c 'import auditwheel, wheel.wheelfile' 2> /dev/null || {
    say "installing auditwheel and wheel with pip into $VENV"
    "$python" -m pip install --quiet --disable-pip-version-check "auditwheel>=6" "wheel>=0.40"
}

scratch="$(mktemp -d)"
trap 'rm -rf "$scratch"' EXIT
rm -rf dist
out="$scratch/dist"
"$python" -m hatchling build --target sdist --directory "$out" > /dev/null
cp "$VENV"/wheel/*.whl "$out"

# auditwheel derives the tag from the libraries and symbol versions that the binaries need.
audit="$("$python" -m auditwheel show "$out"/*.whl)"
[[ "${audit//$'\n'/ }" =~ following\ platform\ tag:\ \"(manylinux[^\"]+) ]] || fail "the wheel is not self-contained: $audit"
platform="${BASH_REMATCH[1]}"
[ "$(printf '%s\n' "$platform" "${PORTABLE_TAG:-$platform}" | sort -V | head -n 1)" = "$platform" ] ||
    fail "the wheel needs more than $PORTABLE_TAG: $audit"
"$python" -m wheel tags --remove --platform-tag "$platform" "$out"/*.whl > /dev/null

name="$(basename "$out"/*.tar.gz .tar.gz)-$platform"
"$python" -m wheel unpack --dest "$scratch/wheel" "$out"/*.whl > /dev/null
install -D -t "$scratch/$name" "$scratch"/wheel/*/*.data/scripts/*
cp LICENSE "$scratch"/wheel/*/*.dist-info/licenses/THIRD-PARTY-NOTICES "$scratch/$name"
tar -C "$scratch" --owner=0 --group=0 -czf "$out/$name.tar.gz" "$name"

large="$(find "$out" -type f -size +60000000c -printf '%f (%s bytes) ')"
[ -z "$large" ] || fail "larger than 60 MB: $large"
(cd "$out" && sha256sum evershard-* > SHA256SUMS)
mv "$out" dist
du --apparent-size --si dist/*
