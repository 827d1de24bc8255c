#!/usr/bin/env bash
# Creates the virtual environment and installs what it lacks for the purposes named (build, core, test, bench, demo).
# PyTorch comes from $PYTHON or python3 if that has it, otherwise from conda-forge, otherwise from pip.
source "$(dirname "$0")/common.sh"

# site_of PYTHON PACKAGE: prints the directory that holds the package, without importing it. Fails if there is none.
site_of() {
    "$1" -I -c 'import importlib.util, pathlib, site, sys
sys.path.append(site.getusersitepackages())
print(pathlib.Path(importlib.util.find_spec(sys.argv[1]).origin).parents[1])' "$2" 2> /dev/null
}

if [ ! -x "$VENV/bin/python" ]; then
    python="${PYTHON:-python3}"
    if torch_site="$(site_of "$python" torch)"; then
        say "using the PyTorch in $torch_site"
    elif [ -z "${PYTHON:-}" ] && prefix="$(conda_environment pytorch-2.14 "340 MB" python=3.13 pytorch-cpu=2.14.1 numpy=2)"; then
        python="$prefix/bin/python"
    fi
    say "creating $VENV from $python"
    "$python" -m venv --system-site-packages "$VENV"
    # A virtual environment does not inherit the packages of the virtual environment that created it.
    [ -z "$torch_site" ] || echo "$torch_site" > "$(site_of "$VENV/bin/python" pip)/inherited.pth"
fi

missing=()
# need PACKAGE [REQUIREMENT]
need() { site_of "$VENV/bin/python" "$1" > /dev/null || missing+=("${2:-$1}"); }
# need_pinned DISTRIBUTION: needs the version that the tests of the frameworks pin.
need_pinned() {
    local pinned installed
    pinned="$(grep "^$1==" python/tests/frameworks/requirements.txt)"
    installed="$("$VENV/bin/python" -c 'import importlib.metadata as m, sys; print(m.version(sys.argv[1]))' "$1" 2> /dev/null || true)"
    [ "$1==$installed" = "$pinned" ] || missing+=("$pinned")
}
need numpy
[ "$*" = build ] || need torch
for purpose in "$@"; do
    if [ "$purpose" = core ] || [ "$purpose" = test ]; then
        need pytest "pytest>=8,<10"
        need xdist pytest-xdist
        need safetensors
        need torchdata
        # The core's files import other test files, which need these.
        need pyarrow
        need confluent_kafka confluent-kafka
        need grpc_tools grpcio-tools
        need grpc_status grpcio-status
    fi
    case "$purpose" in
        demo) need matplotlib ;;
        bench)
            need confluent_kafka confluent-kafka
            need grpc_tools grpcio-tools
            ;;
        test)
            need ruff "ruff==0.17.8"
            need mypy
            need griffe "griffe==2.5.0"
            need selenium
            need pandas
            need scipy
            # The extras transformers and lightning. pip keeps the PyTorch that is there.
            need_pinned transformers
            need_pinned accelerate
            need_pinned pytorch-lightning
            ;;
    esac
done
if [ "${#missing[@]}" -gt 0 ]; then
    [[ " ${missing[*]} " != *" torch "* ]] || say "torch is a 3 GB download; to avoid it, set PYTHON to a Python that has it"
    # An installed PyTorch may not work with another NumPy.
    numpy="$("$VENV/bin/python" -c 'import numpy; print("numpy==" + numpy.__version__)' 2> /dev/null || echo numpy)"
    with_progress "installing ${missing[*]} with pip into $VENV" \
        "$VENV/bin/python" -m pip install --quiet --disable-pip-version-check "$numpy" "${missing[@]}"
fi
