import os
import sys

if sys.argv[1:2] == ["wide"]:
    # The spinning threads of NumPy and PyTorch would add to the alternatives' CPU time. They read this at their import.
    os.environ.update(OMP_NUM_THREADS="1", OPENBLAS_NUM_THREADS="1")

import cli

cli.main(*sys.argv[1:])
