"""A server's use of memory and disk space."""

import contextlib
import os
import re
import subprocess
import time
import urllib.request

import numpy as np
import pytest

import evershard as es


def memory_budget(binary, *flags, **variables):
    command = [binary, "server", "--print-config", *flags]
    config = subprocess.check_output(command, env={**os.environ, **variables}, text=True, timeout=30)
    return int(re.search(r"^memory_budget = (\d+)$", config, re.MULTILINE)[1])


def test_the_default_memory_budget_fits_the_host(binary, cluster):
    alone, shared = memory_budget(binary), memory_budget(binary, "--nodes-on-host", "6")
    assert 0 < 6 * shared <= alone < os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    assert f"memory_budget={shared}" in (cluster.dir / "node-1" / "log").read_text()
    assert memory_budget(binary, "--memory-budget", "0") == 0


def test_sizes_take_units_in_flags_variables_and_files(binary, tmp_path):
    path = tmp_path / "node.toml"
    path.write_text('memory_budget = "4GiB"')
    assert memory_budget(binary, "--config", path) == 4 << 30
    assert memory_budget(binary, "--memory-budget", "4GiB") == 4 << 30
    assert memory_budget(binary, EVERSHARD_MEMORY_BUDGET="4GiB") == 4 << 30
    assert memory_budget(binary, EVERSHARD_MEMORY_BUDGET="123456789") == 123456789


def wait_for_store_bytes(cluster, low, high):
    deadline, size = time.monotonic() + 60, -1
    while not low <= size <= high:
        assert time.monotonic() < deadline, f"{size} bytes, expected {low} to {high}"
        time.sleep(0.1)
        with contextlib.suppress(FileNotFoundError):
            size = sum(path.stat().st_size for path in cluster.dir.glob("node-1/data/replicas/*/rocks*/*.sst"))


@pytest.mark.parametrize("budget", ["0", "16MiB"])
def test_the_space_of_overwritten_and_removed_rows_comes_back(binary, budget):
    with es.local(1, 2, server_args=["--memory-budget", budget, "--flush-interval-ms", "50"]) as cluster:
        table = cluster.create_table("t", dim=128, optimizer=es.SGD(lr=1.0))
        ids, random = np.arange(80_000), np.random.default_rng(1)
        for _ in range(4):
            rows = random.random((len(ids), 128), np.float32)
            table.assign(ids, rows)
            time.sleep(0.5)
            wait_for_store_bytes(cluster, rows.nbytes, 2 * rows.nbytes)
        table.remove(ids[100:])
        wait_for_store_bytes(cluster, 1, rows.nbytes / 10)
        cluster.kill_node(1)
        cluster.start_node(1)
        rows[100:] = 0
        np.testing.assert_array_equal(table.pull(ids), rows)


def test_an_unscraped_node_does_not_keep_latency_samples(binary):
    with es.local(1, 8) as cluster:
        table = cluster.create_table("t", dim=1)
        host, port = cluster.endpoints[0].rsplit(":", 1)
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))

        def allocated_after(calls):
            for _ in range(calls):
                cluster.pull_many([(table, np.arange(100))] * 25)
            time.sleep(2.5)  # The gauge is set once a second, so it predates the scrape.
            page = opener.open(f"{host}:{int(port) + 1}/metrics", timeout=30).read().decode()
            return float(re.search(r"^evershard_allocator_used_bytes (\S+)$", page, re.MULTILINE)[1])

        before = allocated_after(100)
        # 400,000 requests, whose samples take 24 bytes each.
        assert allocated_after(2000) - before < 6_000_000
