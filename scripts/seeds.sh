#!/usr/bin/env bash
# The simulations (raft/tests/simulation/, tests/simulation.rs) with SEEDS seeds (default 20000) from FROM on (default 1000), on all cores.
# One seed in ten goes to the server's, whose seeds take ten times as long. A seed that fails is printed with the line that repeats it.
source "$(dirname "$0")/common.sh"

seeds="${SEEDS:-20000}" # also when it is empty
from="${FROM:-1000}"
[[ "$seeds" =~ ^[0-9]+$ && "$from" =~ ^[0-9]+$ ]] || fail "SEEDS and FROM are whole numbers, not '$seeds' and '$from'"

scripts/setup.sh test
use_rocksdb
cargo_args=("${WORKSPACE[@]}" --test simulation)
cargo nextest run "${cargo_args[@]}" --no-run

# Seeds $3 to $4 of the test $2 in the binary $1, each $5 steps long.
live_through() {
    EVERSHARD_SIM_SEEDS="$3..$4" EVERSHARD_SIM_STEPS="$5" cargo nextest run "${cargo_args[@]}" --profile chaos --color never \
        --status-level none --final-status-level none -E "binary_id(=$1) and test(=$2)"
}

cores="$(nproc)"
say "$seeds seeds on $cores cores"
workers=()
for core in $(seq 0 $((cores - 1))); do
    (
        # Pieces of a few minutes: what was run is told while the rest goes on.
        piece=$(((seeds + cores * 10 - 1) / (cores * 10)))
        for round in $(seq 0 9); do
            first=$((from + (round * cores + core) * piece))
            server=$((piece / 10))
            live_through evershard::simulation every_push_counts_once_and_replicas_are_equal "$first" $((first + server + 1)) 150
            live_through evershard-raft::simulation nothing_acknowledged_is_lost_and_logs_agree "$first" $((first + piece - server)) 60
            say "seeds $first to $((first + piece - 1)) are clean"
        done
    ) &
    workers+=($!)
done
status=0
for worker in "${workers[@]}"; do
    wait "$worker" || status=1
done
[ "$status" -eq 0 ] || fail "a seed failed: see above"
say "$seeds seeds: nothing lost, nothing doubled, replicas equal"
