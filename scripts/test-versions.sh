#!/usr/bin/env bash
# The core's Python tests on the oldest and the newest supported Python and PyTorch: scripts/test-versions.sh [oldest] [newest]
source "$(dirname "$0")/testing.sh"

[ $# -gt 0 ] || set -- oldest newest
for end in "$@"; do
    [ "$end" = oldest ] || [ "$end" = newest ] || fail "ONLY is oldest or newest, not '$end'"
done
command -v micromamba > /dev/null || fail "these tests need micromamba, which installs the versions of Python"

# The lower bounds of pyproject.toml.
use_oldest() {
    VENV="$(conda_environment python-oldest-3.10 "300 MB" python=3.10 pytorch-cpu=2.6 numpy=1.21 pip)"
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
