#!/usr/bin/env bash
# Trains on Docker containers through faults, with no operator. Needs root. --help lists the arguments.
# EVERSHARD_BIN names the server, and Python must then find the evershard package. Without it, both are built.
source "$(dirname "$0")/common.sh"

[ "$(id -u)" -eq 0 ] || fail "debootstrap, which makes the base image, needs root"
command -v debootstrap > /dev/null || fail "debootstrap is missing: install debootstrap and debian-archive-keyring"
docker info > /dev/null || fail "the drill needs a Docker engine on this machine"
DRILL_SEAWEEDFS="$(conda_environment seaweedfs-4.18 "80 MB" seaweedfs=4.18)" &&
    DRILL_PYTORCH="$(conda_environment pytorch-2.14 "340 MB" python=3.13 pytorch-cpu=2.14.1 numpy=2)" ||
    fail "SeaweedFS and the trainers' PyTorch come from conda-forge, which needs micromamba"
if [ -z "${EVERSHARD_BIN:-}" ]; then
    scripts/setup.sh build
    use_rocksdb
    build_programs evershard-doctor
    package="$(mktemp -d)"
    trap 'rm -rf "$package"' EXIT
    use_development_package "$package"
fi
EVERSHARD_BIN="$(realpath -e "$EVERSHARD_BIN")"
export EVERSHARD_BIN DRILL_SEAWEEDFS DRILL_PYTORCH DEPLOY_ROOTS="${DEPLOY_ROOTS:-$EVERSHARD_CACHE/deploy}"
PYTHONPATH="deploy/tests${PYTHONPATH:+:$PYTHONPATH}" "$VENV/bin/python" -m drill "$@"
