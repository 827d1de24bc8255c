"""Helpers for tests in which several namespaces share a cluster."""

import os
import subprocess
import time

import numpy as np

import evershard as es
from evershard import ctl

DIM, IDS = 4, np.arange(200)


def eventually(attempt, errors=(es.EvershardError, AssertionError)):
    """Returns the first true result."""
    deadline = time.monotonic() + 60
    while True:
        try:
            result = attempt()
            assert result
            return result
        except errors:
            if time.monotonic() > deadline:
                raise
            time.sleep(0.1)


def team(cluster, name):
    """A client of a secured cluster, whose own token is admin of one namespace."""
    certs = cluster.dir / "certs"
    ctl.run(cluster, "certs", "add-token", name, "--dir", str(certs), "--grant", f"{name}=admin")
    credentials = {"tls_ca": certs / "ca.crt", "token_file": certs / f"{name}.token", "namespace": name}
    for endpoint in cluster.endpoints:
        eventually(lambda one=endpoint: es.connect(one, **credentials)).close()
    return es.connect(cluster.endpoints, **credentials)


def items(client):
    return client.create_table("items", DIM, es.Adagrad(lr=0.1), es.Normal(std=1.0, seed=3))


def step(worker, table):
    """Depends on the rows and on the clock, so that any lost, repeated or foreign step shows."""
    ids = np.random.default_rng([worker.rank, worker.clock]).choice(IDS, 16)
    worker.push(table, ids, np.sin(worker.pull(table, ids)))
    worker.tick(cursor=b"%d" % (worker.clock + 1))


def train(client, until, **options):
    """Continues job "ml" up to a step, and returns the rows."""
    table = items(client)
    with client.job("ml", 1, lease=60, **options).worker(0) as worker:
        while worker.clock < until:
            step(worker, table)
    return table.pull(IDS).tobytes()


def terminal(client, *words):
    """All that a command prints for a person who has the client's namespace and credentials."""
    given = {key: client._options.get(key) for key in ("tls_ca", "token", "token_file")}
    given.update(endpoints=",".join(client.endpoints), namespace=client.namespace, config=os.devnull)
    environment = {**os.environ, **{f"EVERSHARD_{key.upper()}": str(value) for key, value in given.items() if value}}
    done = subprocess.run([ctl._program(), *words], env=environment, capture_output=True, timeout=120)
    return (done.stdout + done.stderr).decode()
