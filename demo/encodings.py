"""Runs ``python -m evershard.demo.encodings``."""

import sys

from evershard.demo.encodings import main

if __name__ == "__main__":
    sys.exit(main())
