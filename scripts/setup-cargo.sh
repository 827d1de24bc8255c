#!/usr/bin/env bash
# Writes .cargo/config.toml, so that plain cargo commands and editors link the cached RocksDB. With --remove, deletes it.
# The other scripts and python/hatch_build.py override its settings through the environment.
source "$(dirname "$0")/common.sh"

config=.cargo/config.toml
marker='# Written by make setup.'
is_ours() { grep -qsxF "$marker" "$config"; }

if [ "${1:-}" = --remove ]; then
    if is_ours; then rm "$config"; fi
    exit
fi

use_rocksdb
directory="$(realpath "$ROCKSDB_LIB_DIR" | sed 's/["\\]/\\&/g')"
settings() {
    echo "env.ROCKSDB_LIB_DIR = \"$directory\""
    [ -n "${ROCKSDB_STATIC:-}" ] || echo "build.rustflags = [\"-Clink-arg=-Wl,-rpath,$directory\"]"
}

if [ -e "$config" ] && ! is_ours; then
    say "keeping your $config. To link the cached RocksDB, it needs:"
    settings >&2
else
    mkdir -p .cargo
    { echo "$marker" && settings; } > "$config"
    say "wrote $config: cargo links the RocksDB in $ROCKSDB_LIB_DIR"
fi
