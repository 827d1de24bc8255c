#!/usr/bin/env bash
# Runs jobs under a real Slurm and a real Ray, in namespaces without a route out. Arguments go to pytest.
# It needs root, and installs Slurm with apt-get if that is missing. No service of the host is started.
# EVERSHARD_BIN names the server, with evershardctl beside it, and PYTHONPATH must then have the evershard package.
# Without it, both are built. LAUNCHERS_VENV names the virtual environment for Ray.
source "$(dirname "$0")/common.sh"

if [ "$(id -u)" != 0 ]; then
    say "these tests create network namespaces and run Slurm's daemons: run them as root, best in a container"
    exit 1
fi

if [ -z "${EVERSHARD_BIN:-}" ]; then
    scripts/setup.sh build
    use_rocksdb
    build_programs
    scratch="$(mktemp -d)"
    trap 'rm -rf "$scratch"' EXIT
    use_development_package "$scratch"
fi

export PATH="$PATH:/usr/sbin"
if ! hash slurmctld slurmd sbatch munged ip 2> /dev/null; then
    say "installing Slurm with apt-get"
    apt-get update --quiet
    install=(env DEBIAN_FRONTEND=noninteractive apt-get install --quiet --yes --no-install-recommends)
    packages=(slurmctld slurmd slurm-client munge iproute2)
    "${install[@]}" --download-only "${packages[@]}"
    # The packages start their daemons. That does nothing with systemd offline, and otherwise ends with the namespaces.
    SYSTEMD_OFFLINE=1 unshare --net --pid --fork --mount-proc "${install[@]}" "${packages[@]}"
    if [ -d /run/systemd/system ]; then
        systemctl disable slurmctld slurmd munge
    fi
fi

export VENV="${LAUNCHERS_VENV:-$EVERSHARD_CACHE/launchers}"
scripts/setup-python.sh launchers
# ray_cluster.py turns off the outside contacts of this version. Look for new ones before you change it.
"$VENV/bin/python" -m pip install --quiet --disable-pip-version-check "pytest>=8,<10" "ray[train]==2.61.0"

# The batch scripts call `python` and `evershardctl`.
PATH="$(realpath "$VENV/bin"):$(dirname "$(realpath "$EVERSHARD_BIN")"):$PATH"
# The files are not named test_*.py, so that `make test` leaves them out.
python/tests/launchers/isolated.sh python -m pytest -q python/tests/launchers/check_*.py "$@"
