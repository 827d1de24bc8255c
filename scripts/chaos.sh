#!/usr/bin/env bash
# Every row of the fault matrix (docs/internals/fault-matrix.md) at full length, one after the other; ROW="4 5" only some. The tests of a row are in
# tests/fault-matrix.txt. What is long: 200 kills (EVERSHARD_KILLS), 30 power cuts (EVERSHARD_TEST_POWER_CUTS), disks that hang for 30 s, five
# rounds of what takes seconds. As root also on file systems that are full or frozen, and with the kernel's killer of processes that take too much
# memory; else such tests are skipped, and the table says so.
source "$(dirname "$0")/common.sh"

# From the manual's table, so that a row without tests fails.
rows="${ROW:-$(awk '$1 == "|" && $2 ~ /^[0-9]+$/ { print $2 }' docs/internals/fault-matrix.md)}" # also when it is empty
[[ "$rows" =~ ^[0-9[:space:]]+$ ]] || fail "ROW is a number, or some, not '$rows'"

scripts/setup.sh test
use_rocksdb
export EVERSHARD_KILLS="${EVERSHARD_KILLS:-200}" EVERSHARD_TEST_POWER_CUTS="${EVERSHARD_TEST_POWER_CUTS:-30}"
export EVERSHARD_TEST_HANG_SECONDS="${EVERSHARD_TEST_HANG_SECONDS:-30}" EVERSHARD_TEST_ROUNDS="${EVERSHARD_TEST_ROUNDS:-5}"
export EVERSHARD_TEST_FREEZE=1 EVERSHARD_TEST_ALL_VICTIMS=1

# A memory cgroup in which a test can make one of its own and move a server into it: of version 1, of version 2, or the part of that in which
# we are. Nothing where there is none.
memory_cgroup() {
    local parent probe found=""
    for parent in /sys/fs/cgroup/memory /sys/fs/cgroup "/sys/fs/cgroup$(sed -n 's/^0:://p' /proc/self/cgroup)"; do
        probe="$parent/evershard-probe-$$"
        mkdir "$probe" 2> /dev/null || continue
        if { [ -e "$probe/memory.max" ] || [ -e "$probe/memory.limit_in_bytes" ]; } &&
            sh -c 'echo $$ > "$0/cgroup.procs"' "$probe" 2> /dev/null; then
            found="$parent"
        fi
        rmdir "$probe" || true
        [ -z "$found" ] || break
    done
    echo "$found"
}
if [ -z "${EVERSHARD_TEST_MEMORY_CGROUP:-}" ]; then
    EVERSHARD_TEST_MEMORY_CGROUP="$(memory_cgroup)"
    if [ -n "$EVERSHARD_TEST_MEMORY_CGROUP" ]; then
        export EVERSHARD_TEST_MEMORY_CGROUP
    else
        unset EVERSHARD_TEST_MEMORY_CGROUP
        say "row 17 goes without the kernel's killer: no memory cgroup can be made here (it takes root, and a /sys/fs/cgroup that can be written)"
    fi
fi

cargo nextest run "${WORKSPACE[@]}" --no-run
output="$(mktemp)"
# Tests say there why they were skipped.
EVERSHARD_TEST_SKIPPED="$(mktemp)"
export EVERSHARD_TEST_SKIPPED
trap 'rm -f "$output" "$EVERSHARD_TEST_SKIPPED"' EXIT

# The tests of row $1, as nextest filters them.
filter_of() {
    awk -v row="$1" '$1 == row {
        binary = $2 == "*" ? "" : "binary_id(=" $2 ") and "
        test = $3
        if (sub(/\*$/, "", test)) test = "test(/(^|::)" test "/)"; else test = "test(=" test ")"
        printf "%s(%s%s)", any++ ? " or " : "", binary, test
    }' tests/fault-matrix.txt
}

broken=""
printf '%3s  %-90s  %7s  %s\n' row "what goes wrong" seconds "and then"
for row in $rows; do
    what="$(awk -F ' \\| ' -v row="| $row" '$1 == row { print $2 }' docs/internals/fault-matrix.md)"
    [ -n "$what" ] || fail "no row $row in docs/internals/fault-matrix.md"
    began="$(date +%s)"
    : > "$EVERSHARD_TEST_SKIPPED"
    if cargo nextest run "${WORKSPACE[@]}" --profile chaos --color never -E "$(filter_of "$row")" > "$output" 2>&1; then
        skipped="$(wc -l < "$EVERSHARD_TEST_SKIPPED")"
        verdict="holds"
        [ "$skipped" -eq 0 ] || verdict="holds, $skipped skipped: $(sed 's/^[^ ]* //' "$EVERSHARD_TEST_SKIPPED" | sort -u | paste -sd ';')"
    else
        verdict="BROKEN"
        broken+=" $row"
        cat "$output" >&2
    fi
    printf '%3s  %-90.90s  %7s  %s\n' "$row" "$what" "$(($(date +%s) - began))" "$verdict"
done
[ -z "$broken" ] || fail "rows that do not hold:$broken"
