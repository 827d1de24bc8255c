#!/usr/bin/env bash
# Builds the manual as a searchable site in site/. A broken link, or a page that mkdocs.yml does not list, is an error.
# With the argument `serve`, serves it on loopback instead. DOCS_VENV names the virtual environment for MkDocs.
source "$(dirname "$0")/common.sh"

# Apart from .venv, because the site needs neither a build nor PyTorch.
venv="${DOCS_VENV:-$EVERSHARD_CACHE/docs}"
if [ ! -x "$venv/bin/python" ]; then
    say "installing MkDocs with pip into $venv"
    "${PYTHON:-python3}" -m venv "$venv"
fi
"$venv/bin/python" -m pip install --quiet --disable-pip-version-check "mkdocs>=1.6,<2" "mkdocs-material>=9.5,<10"

# The theme otherwise prints a notice about its successor on every run.
export NO_MKDOCS_2_WARNING=1
[ $# -gt 0 ] || set -- build
"$venv/bin/python" -m mkdocs "$@"
