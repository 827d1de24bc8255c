#!/usr/bin/env bash
# ruff on every Python file that pyproject.toml does not exclude; mypy on the same files, except tests.
source "$(dirname "$0")/common.sh"

"$VENV/bin/python" -m ruff check --no-cache
"$VENV/bin/python" -m ruff check --show-files | xargs -d '\n' realpath --relative-to=. | grep -Ev '(^|/)tests/' |
    xargs -d '\n' "$VENV/bin/python" -m mypy --cache-dir "$EVERSHARD_CACHE/mypy"
