"""Checks the demo's optional dependencies, then runs it."""

import importlib.util
import sys

if __name__ == "__main__":
    missing = [name for name in ("torch", "matplotlib") if importlib.util.find_spec(name) is None]
    if missing:
        sys.exit(f"The demo needs {' and '.join(missing)}: pip install 'evershard[demo]'")

    from evershard.demo.run import main

    sys.exit(main())
