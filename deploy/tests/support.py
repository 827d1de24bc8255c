"""Paths, commands and waits that all deployment tests use."""

import http.client
import json
import os
import pathlib
import ssl
import subprocess
import time

ROOT = pathlib.Path(__file__).resolve().parents[2]
CHART = ROOT / "deploy/helm/evershard"
BIN = pathlib.Path(os.environ["EVERSHARD_BIN"]).parent


def run(*command, check=True, stdin=None, seconds=180):
    done = subprocess.run(list(map(str, command)), input=stdin, capture_output=True, text=True, timeout=seconds)
    assert not check or done.returncode == 0, f"{command}: exit {done.returncode}\n{done.stdout}{done.stderr}"
    return done


def wait_for(what, condition, seconds=90):
    deadline = time.monotonic() + seconds
    while not (result := condition()):
        assert time.monotonic() < deadline, f"waited {seconds} s for {what}"
        time.sleep(0.3)
    return result


def request(host, port, path, *, ca=None, token=None, method="GET", body=None):
    """Returns the status and body, or status 0 if nothing answers. Uses TLS if `ca` is given."""
    headers = {"Content-Type": "application/merge-patch+json" if method == "PATCH" else "application/json"}
    headers |= {"Authorization": f"Bearer {token}"} if token else {}
    connection = http.client.HTTPConnection(host, port, timeout=5)
    try:
        if ca:
            context = ssl.create_default_context(cafile=ca)
            connection = http.client.HTTPSConnection(host, port, timeout=30, context=context)
        connection.request(method, path, body and json.dumps(body), headers)
        response = connection.getresponse()
        return response.status, response.read()
    except (OSError, http.client.HTTPException) as error:
        return 0, str(error).encode()
    finally:
        connection.close()
