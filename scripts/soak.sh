#!/usr/bin/env bash
# The demo's model, trained again and again on a cluster under every fault for HOURS hours (default 8; a fraction will do). Each training must end
# with the bits of one that was left alone, which is made first. The report (servers killed, pushes lost or doubled, replicas that differ,
# what servers take) and the curves of memory, descriptors and threads go to chaos-report/.
# Arguments are those of `evershard-chaos run`.
# With STEPS, it runs that many tiny steps instead and fails on growth. Arguments are then those of `python/bench ageing`.
source "$(dirname "$0")/common.sh"

[ -z "${STEPS:-}" ] || exec scripts/bench.sh ageing --steps "$STEPS" "$@"

hours="${HOURS:-8}" # also when it is empty
[[ "$hours" =~ ^[0-9]+(\.[0-9]+)?$ ]] || fail "HOURS is a number of hours, not '$hours'"

scripts/build.sh demo
bits=chaos-report/undisturbed.bits
say "one training undisturbed, to compare with (a minute or two)"
"$VENV/bin/python" -m evershard.demo.soak --reference --bits "$bits"
say "$hours hours; Ctrl-C ends them early, and what happened until then is judged"
# The servers have this machine first, as they would have their own.
# One slow moment of a busy machine must not end hours; of an option that is given twice the later one counts.
exec bin/evershard-chaos run --minutes "$(awk "BEGIN { print $hours * 60 }")" --out chaos-report \
    --push-seconds 60 --leader-seconds 60 --converge-seconds 120 \
    --train "nice -n 5 '$VENV/bin/python' -m evershard.demo.soak --bits $bits" "$@"
