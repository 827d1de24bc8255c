"""A node outlives SIGHUP and a blocked stderr, and its metric labels keep names apart."""

import contextlib
import fcntl
import json
import os
import re
import signal
import socket
import subprocess
import time
import urllib.request

import evershard as es
from evershard.local import find_binary


def page(url):
    return urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url, timeout=10).read().decode()


def eventually(condition):
    deadline = time.monotonic() + 60
    while time.monotonic() < deadline:
        with contextlib.suppress(OSError):
            if result := condition():
                return result
        time.sleep(0.05)
    raise AssertionError("it did not happen within a minute")


def test_a_node_serves_with_a_blocked_stderr_and_after_sighup(tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as one, socket.create_server(("127.0.0.1", 0)) as other:
        listen, http = (f"127.0.0.1:{probe.getsockname()[1]}" for probe in (one, other))
    unread, stderr = os.pipe()
    os.write(stderr, bytes(fcntl.fcntl(stderr, 1032)))  # F_GETPIPE_SZ
    command = [find_binary(), "server", "--data", tmp_path / "data", "--listen", listen, "--http", http]
    server = subprocess.Popen(command, stderr=stderr)
    try:
        eventually(lambda: page(f"http://{http}/metrics"))

        def has_dropped_lines():
            # Each signal that it handles logs a line.
            for _ in range(200):
                server.send_signal(signal.SIGHUP)
                time.sleep(0.001)
            return re.search(r"(?m)^evershard_log_lines_dropped_total [1-9]", page(f"http://{http}/metrics"))

        eventually(has_dropped_lines)
        server.terminate()
        assert server.wait(60) == 0
    finally:
        server.kill()
        server.wait()
        os.close(unread)
        os.close(stderr)


def test_different_jobs_have_different_labels():
    with es.local(nodes=1, shards=1, durability="memory") as cluster:
        plain = ["team/run", r"runs\a", r"runs\\a", 'a\\"b']
        for name in [*plain, "ads/daily", "default/ads/daily"]:
            cluster.job(name, workers=1).worker(0).leave()
        with es.connect(cluster.endpoints, namespace="ads") as ads:
            ads.job("daily", workers=1).worker(0).leave()
        expected = sorted([*plain, "ads/daily", "default/ads/daily", "default/default/ads/daily"])

        def labels():
            pattern = r'(?m)^evershard_job_step\{.*?training_job=("(?:[^"\\]|\\.)*")'
            found = re.findall(pattern, page(cluster.dashboard + "metrics"))
            return sorted(map(json.loads, found))

        assert eventually(labels) == expected
