#!/usr/bin/env bash
# Runs python/bench/page.py on this tree, built as by `pip install`, with the peers in a virtual environment of their own.
# It takes that file's options, and needs root for its network namespaces. EVERSHARD_BIN names a built server, and
# PYTHONPATH must then have its package.
source "$(dirname "$0")/common.sh"
source scripts/release.sh

[ "$(id -u)" -eq 0 ] || fail "the benchmarks of the network and of lost hosts need root"
export PATH="$PATH:/usr/sbin" VENV="$EVERSHARD_CACHE/page"
hash ip tc ping unshare 2> /dev/null || fail "install iproute2, iputils-ping and util-linux"
unshare --net tc qdisc add dev lo root netem delay 1ms 2> /dev/null || hash wirefilter 2> /dev/null ||
    fail "this kernel lacks netem: install vde-wirefilter"

scripts/setup-python.sh bench
pip=("$VENV/bin/python" -m pip --quiet --disable-pip-version-check)
mapfile -t pinned < <(grep -E '^(transformers|accelerate)==' python/tests/frameworks/requirements.txt)
"${pip[@]}" install setuptools wheel "${pinned[@]}"
# FBGEMM is built for one version of PyTorch, here 2.14.
"${pip[@]}" install --no-deps fbgemm-gpu-cpu==1.9.0
export OPENEMBEDDING_LIB="$VENV/openembedding-0.1.2/openembedding/libcexb_pack.so"
if [ ! -e "$OPENEMBEDDING_LIB" ]; then
    "${pip[@]}" download --no-deps --no-binary :all: --no-build-isolation -d "$VENV" openembedding==0.1.2
    tar -C "$VENV" -xzf "$VENV/openembedding-0.1.2.tar.gz"
fi

if [ -z "${EVERSHARD_BIN:-}" ]; then
    WITHOUT_PYTHON=1 scripts/setup.sh build
    rm -rf "$VENV/pip-build"
    with_progress "building this tree as pip install does" build_with_pip "$PWD" "$VENV/pip-build"
    export PYTHONPATH="$VENV/pip-build" EVERSHARD_BIN="$VENV/pip-build/bin/evershard"
fi
exec "$VENV/bin/python" python/bench page "$@"
