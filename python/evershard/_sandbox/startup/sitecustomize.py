"""Python imports this at its start, because a test has put a copy of this directory first on ``PYTHONPATH``."""

import importlib.util
import os
import sys

importlib.import_module("evershard_test_guard").install()

# The installation may have a module of this name too.
_HERE = os.path.dirname(__file__)
sys.path[:] = [entry for entry in sys.path if entry != _HERE]
_THIS = sys.modules.pop(__name__)
if importlib.util.find_spec(__name__) is None:
    sys.modules[__name__] = _THIS
else:
    importlib.import_module(__name__)
