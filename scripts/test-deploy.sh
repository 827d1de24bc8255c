#!/usr/bin/env bash
# Tests what the charts render, and deploy/ under systemd and in containers. Needs root. Arguments go to pytest.
# EVERSHARD_BIN names the server, and Python must then find the evershard package. Without it, both are built.
# The systemd tests install that server on a minimal Debian, so it must be self-contained, as in a release.
source "$(dirname "$0")/common.sh"

[ "$(id -u)" -eq 0 ] || fail "network namespaces need root"
for tool in ip unshare pgrep openssl debootstrap buildah crun systemd-nspawn; do
    command -v "$tool" > /dev/null ||
        fail "$tool is missing: install iproute2, util-linux, procps, openssl, debootstrap, buildah, crun and systemd-container"
done
helm="$(conda_environment helm-4 "20 MB" kubernetes-helm=4)" || fail "Helm comes from conda-forge, which needs micromamba"
compose="$(conda_environment compose-5 "10 MB" docker-compose=5)" || fail "could not install Docker Compose from conda-forge"
"$VENV/bin/python" -c 'import matplotlib, pytest, torch' 2> /dev/null || scripts/setup-python.sh test demo
[ -n "${EVERSHARD_BIN:-}" ] || scripts/build.sh
EVERSHARD_BIN="$(realpath -e "${EVERSHARD_BIN:-bin/evershard}")"
export EVERSHARD_BIN PATH="$helm/bin:$compose/bin:$PATH" DEPLOY_ROOTS="${DEPLOY_ROOTS:-$EVERSHARD_CACHE/deploy}"
"$VENV/bin/python" -c 'from evershard.demo import data; data.ensure_wheel()'
"$VENV/bin/python" deploy/tests/roots.py

# The tests have no route out of these namespaces. Their processes, mounts and links all end with pytest.
exec unshare --net --mount --pid --fork --kill-child --mount-proc bash -euc '
    ip link set lo up
    mount -t tmpfs tmpfs /run
    mkdir /run/evershard-test
    echo "127.0.0.1 localhost" > /run/evershard-test/hosts
    printf "passwd: files\ngroup: files\nhosts: files\n" > /run/evershard-test/nsswitch.conf
    for file in hosts nsswitch.conf; do mount --bind "/run/evershard-test/$file" "/etc/$file"; done
    "$@"' - "$VENV/bin/python" -m pytest -q -rfEs -p no:cacheprovider deploy/tests "$@"
