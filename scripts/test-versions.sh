#!/usr/bin/env bash
# The core's Python tests on the oldest and the newest supported Python and PyTorch: scripts/test-versions.sh [oldest] [newest]
source "$(dirname "$0")/testing.sh"

[ $# -gt 0 ] || set -- oldest newest
for end in "$@"; do
    [ "$end" = oldest ] || [ "$end" = newest ] || fail "ONLY is oldest or newest, not '$end'"
done
command -v micromamba > /dev/null || fail "these tests need micromamba, which installs the versions of Python"

# The lower bounds of pyproject.toml. torchdata's loaders need PyTorch 2, so their tests are skipped.
use_oldest() {
    VENV="$(conda_environment python-oldest "300 MB" python=3.9 pytorch-cpu=1.13 numpy=1.21 pip)"
    "$VENV/bin/python" -m pip install --quiet --disable-pip-version-check --no-deps torchdata==0.5.1
}

# Whatever pip installs today, on conda-forge's latest Python.
use_newest() {
    VENV="$(conda_environment "python-newest-$(date +%G-%V)" "50 MB" python pip)"
    with_progress "installing PyTorch (3 GB)" "$VENV/bin/python" -m pip install --quiet --disable-pip-version-check torch numpy
}

WITHOUT_PYTHON=1 scripts/setup.sh core
use_rocksdb
build_programs
for end in "$@"; do
    "use_$end"
    VENV="$VENV" scripts/setup-python.sh core
    versions="$("$VENV/bin/python" -c 'import platform, torch; print("Python", platform.python_version(), "and PyTorch", torch.__version__)')"
    step "the core on $versions" python_tests core --disable-warnings
done
finish
