#!/usr/bin/env bash
# Tests deploy/monitoring with promtool, then against a Prometheus on loopback. Arguments go to pytest.
# EVERSHARD_BIN names the server, and Python must then find the evershard package. Without it, both are built.
source "$(dirname "$0")/common.sh"

# Unpacked, not installed: installing the package would start a system service.
prometheus="$EVERSHARD_CACHE/prometheus"
export PATH="$PATH:$prometheus/usr/bin"
if ! command -v prometheus > /dev/null || ! command -v promtool > /dev/null; then
    command -v apt-get > /dev/null || fail "put prometheus and promtool on PATH"
    say "unpacking Debian's prometheus package into $prometheus (20 MB download)"
    download="$(mktemp -d)"
    trap 'rm -rf "$download"' EXIT
    packages=(prometheus)
    # Some distributions package promtool separately.
    ! apt-cache show promtool 2> /dev/null | grep -q '^Package:' || packages+=(promtool)
    (cd "$download" && apt-get download -qq "${packages[@]}") || fail "the download failed; run apt-get update"
    for package in "$download"/*.deb; do dpkg-deb --extract "$package" "$download/files"; done
    mkdir -p "$EVERSHARD_CACHE"
    mv -T "$download/files" "$prometheus"
fi

promtool check config --syntax-only deploy/monitoring/prometheus.yml
promtool check rules --lint-fatal deploy/monitoring/alerts.yml
promtool test rules deploy/monitoring/tests/*.yml

scripts/setup-python.sh test
[ -n "${EVERSHARD_BIN:-}" ] || scripts/build.sh
EVERSHARD_BIN="$(realpath -e "${EVERSHARD_BIN:-bin/evershard}")"
export EVERSHARD_BIN

"$VENV/bin/python" -m pytest -q deploy/monitoring/tests "$@"
