#!/usr/bin/env bash
# The main job: several PyTorch workers train a recommender on a 3-node cluster while leaders are killed.
source "$(dirname "$0")/common.sh"

WITHOUT_PYTHON=1 scripts/setup.sh demo
use_rocksdb
# PyTorch installs while the build leaves a core idle. A pipeline runs both at once, and Ctrl-C reaches both.
nice -n 19 scripts/setup-python.sh demo >&2 | build_programs

package="$(mktemp -d)"
trap 'rm -rf "$package"' EXIT
use_development_package "$package"
"$VENV/bin/python" -m evershard.demo "$@"
