"""A real Ray on one machine, with each of its outside contacts turned off."""

import contextlib
import json
import os
import secrets
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

import isolation
import pytest

#: These also reach a Ray that a script starts for itself.
VARIABLES = {
    # Usage statistics, and the report that they are off.
    "RAY_USAGE_STATS_ENABLED": "0",
    "RAY_USAGE_STATS_REPORT_URL": "",
    # The probe for the host's own address.
    "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0",
    # The metadata of TPUs.
    "RAY_OVERRIDE_RESOURCES": json.dumps({"TPU": 0, "GPU": 0, "CPU": 4, "object_store_memory": 200_000_000}),
    "GLOO_SOCKET_IFNAME": "lo",
    # The rest is for a busy machine.
    "RAY_enable_worker_prestart": "0",
    "RAY_prestart_worker_first_driver": "0",
    "RAY_raylet_start_wait_time_s": "120",
    "RAY_agent_register_timeout_ms": "300000",
    "RAY_worker_register_timeout_seconds": "300",
    "RAY_health_check_failure_threshold": "100",
    "RAY_TRAIN_WORKER_GROUP_START_TIMEOUT_S": "600",
}


def _raylet_errors(home):
    """The reason for a crash precedes a long stack trace."""
    return "\n".join(log.read_text(errors="replace")[:4000] for log in home.rglob("raylet.err"))


@contextlib.contextmanager
def running():
    """Until the block ends, ``ray.init()`` in a child process joins this Ray."""
    isolation.require()
    attempts = isolation.attempts_to_leave()
    # The path of a socket must be short.
    with tempfile.TemporaryDirectory(prefix="", dir="/run") as home, pytest.MonkeyPatch.context() as patch:
        # Without a provider, Ray asks the metadata addresses of the clouds.
        Path(home, "ray_bootstrap_config.yaml").write_text("provider:\n  type: local\n")
        private = {"HOME": home, "RAY_TMPDIR": home, "RAY_AUTH_MODE": "token", "RAY_AUTH_TOKEN": secrets.token_hex(32)}
        for name, value in {**VARIABLES, **private}.items():
            patch.setenv(name, value)
        patch.delenv("RAY_ADDRESS", raising=False)
        options = ["--head", "--block", "--include-dashboard=false", "--no-monitor", "--port=6379"]
        agents = ["dashboard-agent-grpc", "dashboard-agent-listen", "runtime-env-agent", "metrics-export"]
        options += [f"--{agent}-port={port}" for port, agent in enumerate(agents, 6380)]
        command = [sys.executable, "-m", "ray.scripts.scripts", "start", *options]
        with subprocess.Popen(command, start_new_session=True) as head:
            try:
                is_ready = Path(home, "ray/ray_current_cluster").exists
                isolation.wait(lambda: is_ready() or head.poll() is not None, lambda: "Ray has not started")
                assert head.poll() is None, _raylet_errors(Path(home))
                yield
            finally:
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(head.pid, signal.SIGKILL)
    assert isolation.attempts_to_leave() == attempts, "Ray has tried to reach an outside address"
