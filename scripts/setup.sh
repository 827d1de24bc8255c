#!/usr/bin/env bash
# Installs what is missing for building (always), and for `core`, `test`, `bench` and `demo` (when named). Quick when nothing is.
# With WITHOUT_PYTHON=1, the caller runs setup-python.sh itself.
source "$(dirname "$0")/common.sh"

packages=(g++ make pkg-config python3 python3-venv)
# bindgen needs libclang; LIBCLANG_PATH says that it is somewhere else.
[ -n "${LIBCLANG_PATH:-}" ] || packages+=(libclang-dev)
for purpose in "$@"; do
    case "$purpose" in
        test)
            # Cutting the power of a disk (only root can).
            packages+=(xfsprogs)
            # The dashboard's tests, which are skipped without a browser. Ubuntu has Chromium only as a snap.
            if grep -qsx ID=debian /etc/os-release; then packages+=(chromium chromium-driver); fi
            ;;
        build | core | bench | demo) ;;
        *) fail "setup.sh knows build, core, test, bench and demo, not '$purpose'" ;;
    esac
done

if command -v dpkg-query > /dev/null && command -v apt-get > /dev/null; then
    missing=()
    for package in $(printf '%s\n' "${packages[@]}" | sort -u); do
        status="$(dpkg-query -W -f='${db:Status-Status}' "$package" 2> /dev/null || true)"
        [ "$status" = installed ] || missing+=("$package")
    done
    if [ "${#missing[@]}" -gt 0 ]; then
        say "installing ${missing[*]} with apt-get"
        as_root=()
        if [ "$(id -u)" -ne 0 ]; then
            command -v sudo > /dev/null || fail "please install, as root: apt-get install ${missing[*]}"
            as_root=(sudo)
        fi
        "${as_root[@]}" apt-get update -qq
        "${as_root[@]}" env DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends "${missing[@]}" > /dev/null
    fi
else
    "${PYTHON:-python3}" -c 'import venv, ensurepip' 2> /dev/null ||
        fail "please install Python 3.10 or newer with venv and pip, or set PYTHON"
fi

scripts/check-tools.sh
[ "$(uname -m)" = x86_64 ] || say "note: only x86-64 is tested"

for purpose in "$@"; do
    if [ "$purpose" = test ] && ! command -v cargo-nextest > /dev/null; then
        say "installing cargo-nextest (5-10 minutes on 2 cores, once)"
        cargo install cargo-nextest --version 0.9.143 --locked
    fi
done

[ -n "${WITHOUT_PYTHON:-}" ] || exec scripts/setup-python.sh "$@"
