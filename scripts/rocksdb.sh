#!/usr/bin/env bash
# Builds librocksdb.a once per machine into a cache outside the checkout and prints the folder that holds it.
# With --directory, it only prints the folder.
#
# Cargo would build RocksDB's 343 C++ files again for every clean target folder; with ROCKSDB_LIB_DIR pointing here the
# archive is only linked. The folder's name carries the version and the flags, so another version or
# compiler never picks up a stale archive.
#
# Most of the time such a build takes is reading the same headers for each file. Here a dozen files are compiled as one,
# which takes a third of the time. A dozen in which two files clash (both have a static function of one name, say) is
# compiled file by file. The definitions are those of librocksdb-sys's own build script; -O2 is RocksDB's default.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

ROCKSDB_SYS_VERSION="0.19.0"      # librocksdb-sys, as pinned by Cargo.lock: RocksDB 11.8.1
FILES_AT_ONCE=12
CACHE="${EVERSHARD_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/evershard}"
CXX="${CXX:-g++}"
COMPILER="$($CXX -dumpfullversion 2>/dev/null || echo none)"
DIR="$CACHE/rocksdb-$ROCKSDB_SYS_VERSION-with-lz4-O2-$($CXX -dumpmachine 2>/dev/null || echo none)-cxx$COMPILER"

say() { echo "evershard: $*" >&2; }

if [ -f "$DIR/librocksdb.a" ] || [ "${1:-}" = --directory ]; then
    echo "$DIR"
    exit 0
fi

mkdir -p "$CACHE"
exec 9>"$CACHE/rocksdb.lock"
if ! flock -n 9; then
    say "another process builds RocksDB already; waiting for it"
    flock 9
fi
if [ -f "$DIR/librocksdb.a" ]; then
    echo "$DIR"
    exit 0
fi

# Where cargo keeps the sources of a package (it downloads them if need be).
sources_of() {
    cargo metadata --locked --format-version 1 | python3 -c '
import json, os, sys
for package in json.load(sys.stdin)["packages"]:
    if package["name"] == sys.argv[1]:
        print(package["version"].split("+")[0], os.path.dirname(package["manifest_path"]))' "$1"
}
read -r version SYS < <(sources_of librocksdb-sys)
[ "$version" = "$ROCKSDB_SYS_VERSION" ] || { say "Cargo.lock has librocksdb-sys $version, scripts/rocksdb.sh $ROCKSDB_SYS_VERSION: change it there"; exit 1; }
read -r _ LZ4 < <(sources_of lz4-sys)

say "building RocksDB once for this machine into $DIR (5-8 minutes on 2 cores)"
WORK="$CACHE/rocksdb-build"
rm -rf "$WORK"
mkdir -p "$WORK"
started=$(date +%s)

# One compilation unit per dozen files, in the order of the list: neighbours share most of their headers.
{ grep -v '^util/build_version.cc$' "$SYS/rocksdb_lib_sources.txt" | sed 's#^#rocksdb/#'; echo build_version.cc; } |
    awk -v at_once="$FILES_AT_ONCE" -v work="$WORK" '{
        unit = sprintf("%s/unit-%02d.cc", work, int((NR - 1) / at_once))
        printf "#include \"%s\"\n", $1 > unit
    }'

# Unless ROCKSDB_STATIC is set, this archive follows lz4-sys on the linker's command line, and GNU ld does not search backwards.
for name in lz4 lz4hc; do
    "$CXX" -x c -O3 -fPIC -ffunction-sections -c "$LZ4/liblz4/lib/$name.c" -o "$WORK/$name.o"
done

export CXX SYS LZ4
compile() {
    "$CXX" -O2 -std=c++20 -fPIC -ffunction-sections -fdata-sections -fno-omit-frame-pointer -w \
        -include cstdint -DNDEBUG -DLZ4 -DHAVE_ALIGNED_NEW -DHAVE_UINT128_EXTENSION -DOS_LINUX -DROCKSDB_PLATFORM_POSIX \
        -DROCKSDB_LIB_IO_POSIX -DROCKSDB_SCHED_GETCPU_PRESENT -DROCKSDB_AUXV_GETAUXVAL_PRESENT -DROCKSDB_FALLOCATE_PRESENT \
        -DROCKSDB_RANGESYNC_PRESENT -I "$SYS" -I "$SYS/rocksdb" -I "$SYS/rocksdb/include" \
        -I "$SYS/rocksdb/third-party/gtest-1.8.1/fused-src" -I "$LZ4/liblz4/lib" -c "$1" -o "$2"
}
compile_unit() {
    local unit="${1%.cc}" number=0 file
    if ! compile "$1" "$unit.o" 2> "$unit.log"; then
        while read -r file; do
            number=$((number + 1))
            compile "$SYS/$file" "$unit-$number.o"
        done < <(sed 's/#include "\(.*\)"/\1/' "$1")
    fi
    touch "$unit.done"
}
export -f compile compile_unit
units=$(find "$WORK" -name 'unit-*.cc' | wc -l)
find "$WORK" -name 'unit-*.cc' | sort | xargs -P "$(nproc)" -I{} bash -euo pipefail -c 'compile_unit {}' >&2 &
builder=$!
while kill -0 "$builder" 2>/dev/null; do
    sleep 1
    elapsed=$(( $(date +%s) - started ))
    [ $((elapsed % 30)) -eq 0 ] && say "RocksDB: $(find "$WORK" -name '*.done' | wc -l) of $units parts, $elapsed s"
done
wait "$builder" || { say "RocksDB could not be built; its messages are above"; exit 1; }

ar crs "$WORK/librocksdb.a" "$WORK"/*.o
mkdir -p "$DIR"
mv "$WORK/librocksdb.a" "$DIR/librocksdb.a"
rm -rf "$WORK"
say "RocksDB built in $(( $(date +%s) - started )) s"
echo "$DIR"
