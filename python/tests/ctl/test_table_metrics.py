"""The metrics of table sizes."""

import contextlib
import http.client
from urllib.parse import urlsplit

import numpy as np

import evershard as es


def test_the_hundred_largest_tables_have_their_size():
    with es.local(nodes=1, shards=2) as cluster:
        for rows in range(1, 103):
            table = cluster.create_table(f"t{rows}", dim=4, optimizer=es.Adagrad(lr=0.1))
            table.push(np.arange(rows), np.ones((rows, 4), np.float32))
        port = urlsplit(cluster.endpoints[0]).port + 1
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", port, timeout=30)) as connection:
            connection.request("GET", "/metrics")
            lines = connection.getresponse().read().decode().splitlines()
    for name, factor in (("evershard_table_rows", 1), ("evershard_table_bytes", 32)):
        found = {line for line in lines if line.startswith(name)}
        assert found == {f'{name}{{table="t{rows}"}} {rows * factor}' for rows in range(3, 103)}
