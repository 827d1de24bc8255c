#!/usr/bin/env bash
# The fuzz tests of every format (docs/internals/formats.md) for about MINUTES minutes (default 10): short rounds, each with a fresh seed, until the time is over.
# ONLY=part-of-a-name runs some of them.
source "$(dirname "$0")/common.sh"

minutes="${MINUTES:-10}" # also when it is empty
[[ "$minutes" =~ ^[0-9]+$ ]] || fail "MINUTES is a whole number of minutes, not '$minutes'"
only="${ONLY:-}"
[[ "$only" =~ ^[a-z0-9_]*$ ]] || fail "ONLY is a part of a test's name, not '$only'"

scripts/setup.sh test
use_rocksdb
# The tools' own tests lie in their binaries.
cargo_args=("${WORKSPACE[@]}" --lib --bin evershardctl --bin evershard-doctor --test log)
filter="test(/fuzz_/) and test(/$only/)"
# The time is looked at between rounds: the slowest test takes one to three minutes for so many.
export PROPTEST_CASES="${PROPTEST_CASES:-1000}"
# A failure is printed with its seed; no files are left in the checkout.
export PROPTEST_DISABLE_FAILURE_PERSISTENCE=true
say "fuzz tests for $minutes minutes, $PROPTEST_CASES cases a round"
cargo nextest run "${cargo_args[@]}" --no-run
deadline=$(($(date +%s) + minutes * 60))
rounds=0
while [ "$rounds" -eq 0 ] || [ "$(date +%s)" -lt "$deadline" ]; do
    seed="${PROPTEST_RNG_SEED:-$(od -An -N7 -tu8 /dev/urandom | tr -d ' ')}"
    if ! PROPTEST_RNG_SEED="$seed" cargo nextest run "${cargo_args[@]}" --profile fuzz -E "$filter"; then
        printf 'evershard: to see the failure again (the test above names its smallest input):\n' >&2
        printf '  PROPTEST_RNG_SEED=%s PROPTEST_CASES=%s MINUTES=0 ONLY=%s scripts/fuzz.sh\n' "$seed" "$PROPTEST_CASES" "${only:-fuzz_}" >&2
        exit 1
    fi
    rounds=$((rounds + 1))
done
say "$rounds rounds of $PROPTEST_CASES cases, $((rounds * PROPTEST_CASES)) in all for a test (some slow ones take a part of them): no decoder failed"
