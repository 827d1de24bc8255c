#!/usr/bin/env bash
# Generated histories with fresh seeds for MINUTES minutes (default 45). Every pair of operations must be covered.
# Arguments are those of `evershard-chaos explore`. The report and any findings go to chaos-report/.
source "$(dirname "$0")/common.sh"

scripts/build.sh
exec bin/evershard-chaos explore --minutes "${MINUTES:-45}" --parallel 3 --require-pairs "$@"
