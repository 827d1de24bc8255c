# Sourced by the scripts of the three tiers: a scratch directory, and how Rust and Python tests are run and reported.
source "$(dirname "${BASH_SOURCE[0]}")/common.sh"

scratch="$(mktemp -d)"
trap 'rm -rf "$scratch"' EXIT
trap 'exit 130' INT
export EVERSHARD_TEST_SKIPPED="$scratch/skipped"
export PROPTEST_RNG_SEED="${PROPTEST_RNG_SEED:-1}"

# On a disk, most tests would wait for each other's fsync calls.
disk="${TMPDIR:-/tmp}"
memory="$disk"
if [ -z "${TMPDIR:-}" ] && free="$(findmnt -nb -o AVAIL -O rw,nonoexec /dev/shm | tail -n 1)" && [ "$free" -gt $((6 << 30)) ]; then
    memory=/dev/shm
fi

tiers() { "$VENV/bin/python" scripts/tiers.py "$@"; }

# step NAME COMMAND...: runs the command, and notes a failure for `finish`. The next step runs anyway.
step() {
    say "$1 (after $SECONDS s)"
    "${@:2}" || echo "$1" >> "$scratch/failed"
}

# beside FOREGROUND BACKGROUND: runs two functions at once. The second one's output follows the first one's.
beside() {
    # A pipeline runs both at once, and Ctrl-C reaches both.
    "$2" > "$scratch/background" 2>&1 | (trap 'exit 130' INT && "$1")
    cat "$scratch/background" >&2
}

# python_tests TIER [OPTION]...
python_tests() {
    local files
    mapfile -t files < <(tiers files "$1")
    use_development_package "$scratch"
    TMPDIR="$memory" "$VENV/bin/python" -m pytest -q -rfEs -n 3 --dist loadfile --tier="$1" --junitxml "$scratch/python.xml" \
        "${@:2}" "${files[@]}"
}

# nextest NAME DIRECTORY FILTER [OPTION]...: runs Rust tests with their files in DIRECTORY, and leaves their times in NAME.xml.
nextest() {
    echo "profile.default.junit.path = '$scratch/$1.xml'" > "$scratch/$1.toml"
    TMPDIR="$2" nice -n "${NICENESS:-0}" \
        cargo nextest run "${WORKSPACE[@]}" --tool-config-file "tiers:$scratch/$1.toml" -E "$3" "${@:4}"
}

ON_DISK='test(/^(kill_leader|all_killed|power_cut)::/) or (package(evershard-storage) and not binary(store_crash))'
# These use no real clock, so they can take what the others leave of the cores.
UNTIMED='binary(=simulation) or binary_id(evershard-simulator::histories) or (package(evershard-meta) and test(/^decisions::/))'

# timed_rust_tests TIER, untimed_rust_tests TIER: together, they run all Rust tests of the tier.
timed_rust_tests() {
    local tier
    tier="$(tiers filter "$1")"
    step "Rust tests that need a real disk" nextest disk "$disk" "($tier) and ($ON_DISK) and not ($UNTIMED)"
    step "other Rust tests" nextest other "$memory" "($tier) and not ($ON_DISK or $UNTIMED)"
}

untimed_rust_tests() {
    local tier
    tier="$(tiers filter "$1")"
    NICENESS=7 step "simulations and model checks" nextest untimed "$memory" "($tier) and ($UNTIMED)" --profile background
}

finish() {
    if [ -s "$scratch/skipped" ]; then
        say "skipped on this machine:"
        sort -u "$scratch/skipped" | sed 's/^/  /' >&2
    fi
    [ ! -s "$scratch/failed" ] || fail "failed, with details above: $(paste -sd ';' "$scratch/failed")"
    say "all passed in $SECONDS s"
}
