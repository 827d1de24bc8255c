"""Runs ``python -m evershard.demo.soak``."""

import sys

from evershard.demo.soak import main

if __name__ == "__main__":
    sys.exit(main())
