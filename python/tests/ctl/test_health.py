"""`evershardctl health`, `status`, the dashboard and the gauges give one verdict on real faults."""

import json
import os
import re
import shutil
import signal
import ssl
import subprocess
import time
import urllib.request
from pathlib import Path
from urllib.parse import urlsplit

import grpc
import numpy as np
import pytest
from conftest import CALM
from processes import freeze
from targets import replace_with_file

import evershard as es
from evershard.local import find_binary

EXIT_CODES = {"healthy": 0, "degraded": 1, "unavailable": 3}


def ctl(cluster, *words, token="admin"):
    command = [Path(find_binary()).with_name("evershardctl"), "--endpoints", ",".join(cluster.endpoints), *words]
    if (certs := cluster.dir / "certs").exists():
        command += ["--tls-ca", certs / "ca.crt", "--token-file", certs / f"{token}.token"]
    return subprocess.run(command, capture_output=True, text=True, stdin=subprocess.DEVNULL, timeout=60)


def page(cluster, node, path):
    url, handlers, headers = urlsplit(cluster.endpoints[node - 1]), [urllib.request.ProxyHandler({})], {}
    if (certs := cluster.dir / "certs").exists():
        handlers.append(urllib.request.HTTPSHandler(context=ssl.create_default_context(cafile=certs / "ca.crt")))
        headers["Authorization"] = "Bearer " + (certs / "read.token").read_text().strip()
    request = urllib.request.Request(f"{url.scheme}://127.0.0.1:{url.port + 1}/{path}", headers=headers)
    with urllib.request.build_opener(*handlers).open(request, timeout=10) as reply:
        return reply.read().decode()


def eventually(check):
    # A starved node measures its tables only once a minute.
    deadline = time.monotonic() + 90
    while time.monotonic() < deadline:
        try:
            return check()
        except AssertionError:
            time.sleep(0.3)
    return check()


def agree(cluster, status, *findings, node=1):
    """Waits until all four show this verdict, with findings that match the patterns. Returns the dashboard's data."""

    def check():
        done = ctl(cluster, "health", "--output=json")
        health = json.loads(done.stdout)
        assert re.fullmatch("\n".join(findings), "\n".join(found["text"] for found in health["findings"])), health
        assert (health["status"], done.returncode) == (status, EXIT_CODES[status])
        assert json.loads(ctl(cluster, "status", "--no-digest", "--output=json").stdout)["health"] == health
        shown = json.loads(page(cluster, node, "api/cluster"))
        assert shown["health"] == health
        assert f"\nevershard_cluster_health {done.returncode}\n" in page(cluster, node, "metrics")
        return shown

    return eventually(check)


def test_frozen_and_dead_nodes(binary):
    short = "the meta group and 8 shards have 2 of 3 voters"
    with es.local(3, 8, server_args=CALM) as cluster:
        agree(cluster, "healthy")
        freeze(cluster.pid(1))
        try:
            agree(cluster, "degraded", "node 1 is not answering", short, node=3)
            assert "DEGRADED" in ctl(cluster, "status").stdout
        finally:
            os.kill(cluster.pid(1), signal.SIGCONT)
        cluster.kill_node(1)
        agree(cluster, "degraded", "node 1 is down", short, node=3)
        assert len(ctl(cluster, "health").stdout.splitlines()) == 4

        with es.local(1, 1, base_port=urlsplit(cluster.endpoints[0]).port):
            agree(cluster, "degraded", "node 1 is gone: a node of cluster .* answers at its address", short, node=3)

        cluster.kill_node(2)
        lost = "the meta group and 8 shards have no live majority"
        agree(cluster, "unavailable", "nodes 1, 2 are down", lost, "node 3 is not ready: .*", node=3)
        assert not re.search("starting|leads the meta", ctl(cluster, "status").stdout)


def test_a_failing_schedule_and_archive(binary, tmp_path):
    target = tmp_path / "target"
    with es.local(1, 1, server_args=[*CALM, f"--archive=file://{target}/log"]) as cluster:
        table = cluster.create_table("items", dim=1, optimizer=es.SGD(lr=1.0))
        with cluster.job("ml", workers=1).worker(0) as worker:
            ctl(cluster, "job", "schedule", "ml", f"--to=file://{target}/ml", "--every-steps=2").check_returncode()

            def step(expected):
                worker.push(table, [1], [[1.0]])
                worker.tick()
                assert re.match(expected, ctl(cluster, "health").stdout, re.DOTALL)

            replace_with_file(target, tmp_path / "away")
            eventually(lambda: step('degraded.*checkpoint of job "ml" failed.*the log cannot be archived'))
            target.unlink()
            shutil.copytree(tmp_path / "away", target, dirs_exist_ok=True)
            eventually(lambda: step("healthy"))


def sign_briefly(certs, own, seconds):
    """Replaces the node certificate in the directory `own`."""
    (own / "index").touch()
    (own / "ca.cnf").write_text(
        "[ca]\ndefault_ca=brief\n[brief]\ndatabase=index\nnew_certs_dir=.\nrand_serial=yes\ndefault_md=sha256\n"
        "policy=any\nx509_extensions=node\n[any]\ncommonName=optional\n[node]\nauthorityKeyIdentifier=keyid\n"
        "extendedKeyUsage=serverAuth,clientAuth\nsubjectAltName=IP:127.0.0.1,DNS:node.evershard.internal\n"
    )
    end = time.strftime("%y%m%d%H%M%SZ", time.gmtime(time.time() + seconds))
    authority = ["-config", "ca.cnf", "-cert", certs / "ca.crt", "-keyfile", certs / "ca.key"]
    for words in [
        ["req", "-new", "-key", "tls.key", "-subj", "/CN=node", "-out", "csr"],
        ["ca", "-batch", "-notext", *authority, "-in", "csr", "-out", "tls.crt", "-enddate", end],
    ]:
        subprocess.run(["openssl", *words], cwd=own, check=True, capture_output=True, timeout=30)


@pytest.mark.skipif(not shutil.which("openssl"), reason="openssl is not on PATH")
def test_a_refused_token_and_an_expired_certificate(binary, tmp_path):
    with es.local(3, 3, tls=True, server_args=CALM) as cluster:
        certs, own = cluster.dir / "certs", tmp_path / "node"
        (certs / "wrong.token").write_text("wrong")
        refused = ctl(cluster, "health", token="wrong")
        assert refused.returncode == 3 and re.fullmatch(r"denied\n.*token.*\n.*\n", refused.stdout)

        # The nodes of a local cluster share a certificate, so node 3 restarts with a copy.
        shutil.copytree(certs / "127.0.0.1", own)
        command = Path(f"/proc/{cluster.pid(3)}/cmdline").read_text().replace(str(certs / "127.0.0.1"), str(own))
        cluster.kill_node(3)
        server = subprocess.Popen(command.split("\0")[:-1], env={**os.environ, "EVERSHARD_CHECKPOINT_TARGET": "none"})
        try:
            shown = agree(cluster, "healthy")["nodes"][2]
            days = [round((shown[f"{of}_expires_s"] - time.time()) / 86400) for of in ["certificate", "authority"]]
            assert days == [365, 3650]
            ctl(cluster, "shard", "transfer-leader", "0", "--to=3").check_returncode()
            sign_briefly(certs, own, 8)
            agree(cluster, "healthy", "node 3 has a certificate that expires in 1 min")
            shown = agree(cluster, "degraded", "node 3 has an expired certificate", ".* have 2 of 3 voters")
            assert not shown["nodes"][2]["ready"]
            with es.connect(cluster.endpoints[::-1], tls_ca=certs / "ca.crt", token_file=certs / "train.token") as new:
                table = new.create_table("items", dim=1, optimizer=es.SGD(lr=1.0), initializer=es.Zeros())
                table.push(np.arange(99), np.ones((99, 1)))
                assert table.pull(np.arange(99)).sum() == -99
            shutil.copy(certs / "127.0.0.1/tls.crt", own)
            agree(cluster, "healthy")
        finally:
            server.kill()
            server.wait()


def test_a_node_can_be_removed_while_a_new_one_fills(binary):
    flags = [*CALM, "--snapshot-rate=1MiB", "--log-retain-bytes=0", "--flush-interval-ms=200"]
    with es.local(3, 4, server_args=flags) as cluster:
        table = cluster.create_table("items", dim=64, optimizer=es.SGD(lr=1.0))
        table.push(np.arange(60_000), np.random.default_rng(0).random((60_000, 64)))

        def shown(select):
            found = select(json.loads(page(cluster, 1, "api/cluster")))
            assert found
            return found

        eventually(lambda: shown(lambda now: 15e6 < now["tables"][0]["disk_bytes"] < 20e6))
        cluster.add_node()
        moves = eventually(lambda: shown(lambda now: [m for m in now["moves"] if m["from"] and m["progress"]]))
        removal = ctl(cluster, "node", "remove", str(moves[0]["from"] % 3 + 1), "--yes", "--no-wait")
        assert removal.returncode == 0, removal.stderr


@pytest.mark.parametrize("version", ["v1", "v1alpha"])
def test_standard_grpc_services(small, version):
    with grpc.insecure_channel(urlsplit(small.endpoints[0]).netloc, [("grpc.enable_http_proxy", 0)]) as channel:
        reflect = channel.stream_stream(f"/grpc.reflection.{version}.ServerReflection/ServerReflectionInfo")
        list_services, serving = b"\x3a\x00", b"\x08\x01"
        (services,) = reflect(iter([list_services]), timeout=10)
        assert b"grpc.health.v1.Health" in services
        for name in [b"evershard.v1.TableService", b"evershard.v1.ParameterService"]:
            assert name in services
            request = bytes([0x0A, len(name)]) + name
            assert serving in channel.unary_stream("/grpc.health.v1.Health/Watch")(request, timeout=10)
