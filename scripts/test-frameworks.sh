#!/usr/bin/env bash
# Compares converted models and resumed runs of other frameworks with plain PyTorch. Arguments go to pytest.
# EVERSHARD_BIN names the server, with evershardctl beside it, and PYTHONPATH must then have the evershard package.
# Without it, both are built. FRAMEWORKS_VENV names the virtual environment for the frameworks.
source "$(dirname "$0")/common.sh"

if [ -z "${EVERSHARD_BIN:-}" ]; then
    scripts/setup.sh build
    use_rocksdb
    build_programs evershard-doctor evershard-chaos
    scratch="$(mktemp -d)"
    trap 'rm -rf "$scratch"' EXIT
    use_development_package "$scratch"
fi

# Apart from .venv, because the other tests need few of these packages.
export VENV="${FRAMEWORKS_VENV:-$EVERSHARD_CACHE/frameworks}"
scripts/setup-python.sh frameworks
install=("$VENV/bin/python" -m pip install --quiet --disable-pip-version-check)
"${install[@]}" "pytest>=8,<10" -r python/tests/frameworks/requirements.txt
"${install[@]}" --no-deps deepctr-torch==0.3.0 recbole==1.2.1
# FBGEMM is built for one version of PyTorch. With another, the tests of TorchRec are skipped.
if "$VENV/bin/python" -c 'import importlib.metadata as m, sys; sys.exit(not m.version("torch").startswith("2.14."))'; then
    "${install[@]}" --no-deps torchrec==1.9.2 fbgemm-gpu-cpu==1.9.0
fi

export DO_NOT_TRACK=1 HF_HUB_DISABLE_TELEMETRY=1 HF_HUB_OFFLINE=1 WANDB_MODE=disabled
# The files are not named test_*.py, so that the tiers leave them out.
"$VENV/bin/python" -m pytest -q python/tests/frameworks/check_*.py "$@"
