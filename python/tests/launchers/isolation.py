"""What the tests of launchers know about the namespaces of isolated.sh."""

import os
import time
from pathlib import Path


def require():
    """Neither Slurm nor Ray may start where it could reach another machine."""
    interfaces = {line.split()[0] for line in Path("/proc/net/route").read_text().splitlines()[1:]}
    assert os.environ.get("EVERSHARD_TEST_ISOLATED") and interfaces == {"switch"}, "run `make test-launchers`"


def attempts_to_leave():
    """The kernel counts each packet and connection for which it had no route."""
    names, counts = (line.split() for line in Path("/proc/net/snmp").read_text().splitlines() if line[:3] == "Ip:")
    return int(dict(zip(names, counts))["OutNoRoutes"])


def wait(condition, describe, seconds=600):
    """Returns the condition's first true value."""
    deadline = time.monotonic() + seconds
    while not (value := condition()):
        assert time.monotonic() < deadline, describe()
        time.sleep(0.5)
    return value
