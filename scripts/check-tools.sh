#!/usr/bin/env bash
# Fails at once, with the commands that install them, if tools for a build from source are missing.
# With the argument `client`, it checks only what a client-only install needs.
set -euo pipefail
shopt -s nullglob extglob
cd "$(dirname "${BASH_SOURCE[0]}")/.."

has() { command -v "$1" > /dev/null; }

# The places in which bindgen looks. LIBCLANG_PATH, a file or a directory, replaces all others.
has_libclang() {
    local directories directory found
    if [ -n "${LIBCLANG_PATH:-}" ]; then
        [ ! -f "$LIBCLANG_PATH" ] || return 0
        directories=("$LIBCLANG_PATH")
    else
        IFS=: read -ra directories <<< "${LD_LIBRARY_PATH:-}:${LIBRARY_PATH:-}"
        if directory="$("${LLVM_CONFIG_PATH:-llvm-config}" --prefix 2> /dev/null)"; then
            directories+=("$directory"/{bin,lib,lib64})
        fi
        directories+=(/usr/local/llvm*/lib* /usr/{local/,}lib*{,/*,/*/*}/)
    fi
    for directory in "${directories[@]}"; do
        found=("$directory"/libclang?(-[0-9]*).so?(.*))
        [ "${#found[@]}" -eq 0 ] || return 0
    done
    return 1
}

problems=() apt=() dnf=() commands=()
# missing PROBLEM DEBIAN_PACKAGE FEDORA_PACKAGE
missing() { problems+=("$1") apt+=("$2") dnf+=("$3"); }

# CC and CXX may hold a wrapper or flags.
if [ "${1:-all}" = client ]; then
    read -ra compiler <<< "${CC:-cc}"
    has "${compiler[0]}" || missing "the C compiler ${compiler[0]} is missing" "gcc libc6-dev" gcc
else
    read -ra compiler <<< "${CXX:-g++}"
    if ! has "${compiler[0]}"; then
        missing "the C++ compiler ${compiler[0]} is missing" g++ gcc-c++
    elif ! "${compiler[@]}" -std=c++20 -fsyntax-only -x c++ - <<< '#include <concepts>' 2> /dev/null; then
        missing "${compiler[0]} does not compile C++20; set CXX to a newer compiler" g++ gcc-c++
    fi
    has_libclang || missing "libclang is missing${LIBCLANG_PATH:+ from LIBCLANG_PATH}" libclang-dev clang-devel
    has flock || missing "flock is missing" util-linux util-linux
fi
has strip || missing "strip is missing" binutils binutils
if [ "${#apt[@]}" -gt 0 ]; then
    if has dnf && ! has apt-get; then
        commands+=("sudo dnf install ${dnf[*]}")
    else
        commands+=("sudo apt-get install ${apt[*]}")
    fi
fi

needed="$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)"
rustup='curl -sSf https://sh.rustup.rs | sh -s -- -y && . ~/.cargo/env'
if ! has cargo || ! version="$("${RUSTC:-rustc}" --version 2> /dev/null)"; then
    problems+=("Rust is missing")
    commands+=("$rustup")
else
    read -r _ have _ <<< "$version"
    if ! printf '%s\n' "$needed" "$have" | sort -VC; then
        problems+=("Rust $have is older than $needed")
        if has rustup; then commands+=("rustup update"); else commands+=("$rustup"); fi
    fi
fi

[ "${#problems[@]}" -gt 0 ] || exit 0
{
    printf 'evershard: %s\n' "${problems[@]}"
    echo "Run this, or its equivalent on your system, and try again:"
    printf '    %s\n' "${commands[@]}"
} >&2
exit 1
