"""Runs ``python -m evershard.demo`` with this directory as the default for ``--out``."""

import pathlib
import runpy
import sys

if __name__ == "__main__":
    sys.argv[1:1] = ["--out", str(pathlib.Path(__file__).resolve().parent)]
    runpy.run_module("evershard.demo", run_name="__main__")
