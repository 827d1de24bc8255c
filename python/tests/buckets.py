"""Checkpoint and restore against SeaweedFS and Azurite. Run by `make test-buckets`, not by `make test`."""

import base64
import contextlib
import email.utils
import hashlib
import hmac
import http.client
import http.server
import json
import os
import pathlib
import re
import shutil
import socket
import socketserver
import subprocess
import threading
import time
from unittest import mock

import numpy as np
import pytest

import evershard as es
from evershard import ctl

HOST = "127.0.0.1"
ACCOUNT = "testaccount"
SECRET = base64.b64encode(b"a key for tests only").decode()
AWS_KEYS = {"AWS_ACCESS_KEY_ID": ACCOUNT, "AWS_SECRET_ACCESS_KEY": SECRET}


@contextlib.contextmanager
def serving(handler):
    with http.server.ThreadingHTTPServer((HOST, 0), handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield server.server_port
        finally:
            server.shutdown()


@pytest.fixture(scope="module", autouse=True)
def isolated(tmp_path_factory):
    """Hides the user's credentials. Requests for cloud metadata or other hosts reach a mock and fail the run."""
    requests = []

    class Trap(socketserver.StreamRequestHandler):
        def handle(self):
            requests.append(self.rfile.readline())
            self.wfile.write(b"HTTP/1.0 403 Forbidden\r\n\r\n")

    with serving(Trap) as port:
        urls = ["AWS_METADATA_ENDPOINT", "AZURE_MSI_ENDPOINT", "IDENTITY_ENDPOINT", "HTTP_PROXY", "HTTPS_PROXY"]
        environment = {
            **{name: os.environ[name] for name in ["PATH", "EVERSHARD_BIN"]},
            **dict.fromkeys(urls, f"http://{HOST}:{port}"),
            **dict.fromkeys(["GCE_METADATA_HOST", "GCE_METADATA_IP"], f"{HOST}:{port}"),
            "NO_PROXY": HOST,
            "HOME": str(tmp_path_factory.mktemp("home")),
        }
        with mock.patch.dict(os.environ, environment, clear=True):
            yield
    assert requests == []


def free_ports(count):
    with contextlib.ExitStack() as stack:
        return [stack.enter_context(socket.create_server((HOST, 0))).getsockname()[1] for _ in range(count)]


@contextlib.contextmanager
def store(command, directory, port, **variables):
    with open(directory / "log", "w") as log:
        process = subprocess.Popen(command, cwd=directory, env=os.environ | variables, stdout=log, stderr=log)
    try:
        deadline = time.monotonic() + 120
        while True:
            with contextlib.suppress(ConnectionError), socket.create_connection((HOST, port)):
                break
            assert process.poll() is None and time.monotonic() < deadline, (directory / "log").read_text()
            time.sleep(0.2)
        yield
    finally:
        process.kill()
        process.wait()


def request(port, *arguments):
    with contextlib.closing(http.client.HTTPConnection(HOST, port, timeout=60)) as connection:
        connection.request(*arguments)
        response = connection.getresponse()
        return response.status, response.getheaders(), response.read()


def signed_request(port, path, query):
    """The body of a GET request to S3. The query's parameters must be sorted and encoded."""
    now, empty = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime()), hashlib.sha256().hexdigest()
    headers = {"host": f"{HOST}:{port}", "x-amz-content-sha256": empty, "x-amz-date": now}
    scope, names = [now[:8], "us-east-1", "s3", "aws4_request"], ";".join(headers)
    canonical = "\n".join(["GET", path, query, *map(":".join, headers.items()), "", names, empty])
    text = "\n".join(["AWS4-HMAC-SHA256", now, "/".join(scope), hashlib.sha256(canonical.encode()).hexdigest()])
    key = f"AWS4{SECRET}".encode()
    for part in [*scope, text]:
        key = hmac.digest(key, part.encode(), "sha256")
    credential = "/".join([ACCOUNT, *scope])
    headers["Authorization"] = f"AWS4-HMAC-SHA256 Credential={credential}, SignedHeaders={names}, Signature={key.hex()}"
    status, _, body = request(port, "GET", f"{path}?{query}", None, headers)
    assert status == 200, body
    return body.decode()


@pytest.fixture(scope="module")
def seaweedfs(tmp_path_factory):
    """The port of an S3 server with a bucket named `bucket`."""
    directory = tmp_path_factory.mktemp("seaweedfs")
    identity = {"name": "test", "credentials": [{"accessKey": ACCOUNT, "secretKey": SECRET}], "actions": ["Admin"]}
    (directory / "s3.json").write_text(json.dumps({"identities": [identity]}))
    parts = ["master", "volume", "filer", "s3"]
    flags = [f"{part}.{port}" for part in parts for port in ["port", "port.grpc"]]
    ports = dict(zip(flags, free_ports(len(flags))))
    command = ["weed", "-logtostderr", "server", "-dir=.", f"-ip={HOST}", f"-ip.bind={HOST}", "-master.telemetry=false"]
    command += ["-s3", "-s3.config=s3.json", "-s3.port.iceberg=0", "-volume.max=32", "-master.volumeSizeLimitMB=128"]
    command += ["-s3.localSocket=s3.sock", "-filer.localSocket=filer.sock"]
    with store([*command, *(f"-{flag}={port}" for flag, port in ports.items())], directory, ports["s3.port"]):
        assert request(ports["filer.port"], "POST", "/buckets/bucket/")[0] == 201
        assert request(ports["s3.port"], "GET", "/bucket")[0] == 403
        yield ports["s3.port"]
    for part in parts:  # No flag moves these sockets.
        pathlib.Path(f"/tmp/seaweedfs-{part}-grpc-{ports[f'{part}.port.grpc']}.sock").unlink(missing_ok=True)


@pytest.fixture(scope="module")
def azurite(tmp_path_factory):
    """The endpoint of a storage account with a container named `bucket`."""
    if not shutil.which("azurite-blob"):
        pytest.skip("Azurite is not installed")
    [port] = free_ports(1)
    command = ["azurite-blob", "--blobHost", HOST, "--blobPort", str(port), "--disableTelemetry"]
    with store(command, tmp_path_factory.mktemp("azurite"), port, AZURITE_ACCOUNTS=f"{ACCOUNT}:{SECRET}"):
        headers = {"x-ms-date": email.utils.formatdate(usegmt=True), "x-ms-version": "2023-11-03"}
        signed = ["PUT", *[""] * 11, *map(":".join, headers.items()), f"/{ACCOUNT}/{ACCOUNT}/bucket"]
        signature = hmac.digest(base64.b64decode(SECRET), "\n".join([*signed, "restype:container"]).encode(), "sha256")
        headers["Authorization"] = f"SharedKey {ACCOUNT}:{base64.b64encode(signature).decode()}"
        assert request(port, "PUT", f"/{ACCOUNT}/bucket?restype=container", None, headers)[0] == 201
        yield f"http://{HOST}:{port}/{ACCOUNT}"


def s3(port):
    return {"AWS_ENDPOINT_URL": f"http://{HOST}:{port}", "AWS_ALLOW_HTTP": "true"}


def azure(endpoint):
    return {"AZURE_STORAGE_ENDPOINT": endpoint, "AZURE_ALLOW_HTTP": "true"}


def round_trip(url, **variables):
    """Writes a base and an increment, and restores them into another cluster."""
    ids = np.arange(2500)
    rows = np.random.default_rng(0).random((len(ids), 1024), np.float32)
    with mock.patch.dict(os.environ, variables):
        with es.local(1, 1) as cluster:
            table = cluster.create_table("items", dim=1024, optimizer=es.SGD(lr=1.0))
            table.assign(ids, rows)
            cluster.checkpoint(url, "base")
            rows[:5] += 1
            table.assign(ids[:5], rows[:5])
            cluster.checkpoint(url, "increment")
        with es.local(1, 2) as cluster:
            cluster.delete_checkpoint(url, "base")
            assert [entry["name"] for entry in cluster.checkpoints(url)] == ["increment"]
            cluster.restore(url, "increment")
            assert np.array_equal(cluster.table("items").pull(ids), rows)


def test_s3_environment_keys(seaweedfs):
    round_trip("s3://bucket/keys", **s3(seaweedfs), **AWS_KEYS)


def test_s3_profile(seaweedfs, tmp_path):
    (tmp_path / ".aws").mkdir()
    (tmp_path / ".aws/config").write_text("[profile ml]\nregion = eu-west-1\n")
    (tmp_path / ".aws/credentials").write_text(
        "[default]\naws_access_key_id = wrong\naws_secret_access_key = wrong\n"
        f"[ml]\naws_access_key_id = {ACCOUNT}\naws_secret_access_key = {SECRET}\n"
    )
    round_trip("s3://bucket/profile", **s3(seaweedfs), HOME=str(tmp_path), AWS_PROFILE="ml")


def test_s3_takes_a_large_object_in_parts(seaweedfs):
    """With these cursors, the archived state of the meta group exceeds 16 MiB. A replay reads it back."""
    url, workers, cursor = "s3://bucket/large", 1100, os.urandom(16 << 10)
    flags = [f"--archive={url}", "--archive-interval-ms=200"]

    def part_counts():
        """The ETag of a multipart upload ends in the number of its parts."""
        listing = signed_request(seaweedfs, "/bucket", "list-type=2&prefix=large%2Farchive%2F")
        return [int(count) for count in re.findall(r"[0-9a-f]{32}-(\d+)(?:\"|&)", listing)]

    with mock.patch.dict(os.environ, s3(seaweedfs) | AWS_KEYS), es.local(1, 1, server_args=flags) as cluster:
        job = cluster.job("wide", workers=workers, staleness=None)
        for rank in range(workers):
            with job.worker(rank) as worker:
                worker.tick(cursor)
        # A new leader archives the whole state.
        cluster.kill_node(1)
        cluster.start_node(1)
        items = cluster.create_table("items", dim=1, optimizer=es.SGD(lr=1.0))
        cluster.checkpoint(url, "before")
        with cluster.job("ml", workers=1).worker(0) as worker:
            worker.push(items, [0], [[-1.0]])
            worker.tick()
        ctl.run(cluster, "checkpoint", "replay", "before", "--from", url, "--to-step", "ml:1", "--as", "after")
        assert max(part_counts(), default=0) >= 3
        cluster.restore(url, "after")
        assert cluster.table("items").pull([0]).tolist() == [[1.0]]
        with cluster.job("wide", workers=workers, staleness=None).worker(0) as worker:
            assert worker.cursor == cursor


def test_s3_errors_name_their_cause(seaweedfs):
    wrong = AWS_KEYS | {"AWS_SECRET_ACCESS_KEY": "wrong"}
    for keys, url, cause in [(wrong, "s3://bucket/a", "are not valid"), (AWS_KEYS, "s3://absent/a", "does not exist")]:
        variables = mock.patch.dict(os.environ, s3(seaweedfs) | keys)
        with variables, pytest.raises(es.EvershardError, match=cause):
            next(es.follow(url, once=True))


def test_azure_environment_keys(azurite):
    keys = {"AZURE_STORAGE_ACCOUNT_NAME": ACCOUNT, "AZURE_STORAGE_ACCOUNT_KEY": SECRET}
    round_trip("az://bucket/keys", **azure(azurite), **keys)


def test_azure_cli_variables(azurite):
    round_trip("az://bucket/cli", **azure(azurite), AZURE_STORAGE_ACCOUNT=ACCOUNT, AZURE_STORAGE_KEY=SECRET)


def test_azure_connection_string(azurite):
    text = f"DefaultEndpointsProtocol=http;AccountName={ACCOUNT};AccountKey={SECRET};BlobEndpoint={azurite};"
    round_trip("az://bucket/string", AZURE_STORAGE_CONNECTION_STRING=text)


def test_azure_abfss_url(azurite):
    url = f"abfss://bucket@{ACCOUNT}.dfs.core.windows.net/abfss"
    round_trip(url, **azure(azurite), AZURE_STORAGE_ACCOUNT_KEY=SECRET)


@pytest.mark.parametrize("kind", ["s3", "az"])
def test_a_lease_pauses_a_drill_and_passes_on_after_a_disaster(kind, request):
    def steps():
        return [entry["steps"]["ml"] for entry in drill.checkpoints(url)]

    def until(condition):
        deadline = time.monotonic() + 90
        while not condition():
            assert time.monotonic() < deadline
            time.sleep(0.5)

    if kind == "s3":
        variables = s3(request.getfixturevalue("seaweedfs")) | AWS_KEYS
    else:
        variables = azure(request.getfixturevalue("azurite"))
        variables |= {"AZURE_STORAGE_ACCOUNT_NAME": ACCOUNT, "AZURE_STORAGE_ACCOUNT_KEY": SECRET}
    url = f"{kind}://bucket/lease"
    schedule = es.CheckpointEvery(url, steps=1, keep_last=1)
    with mock.patch.dict(os.environ, variables), es.local(1, 1) as production, es.local(1, 1) as drill:
        production.create_table("items", dim=1).assign([1], [[1.0]])
        running = production.job("ml", 1, lease=600, checkpoints=schedule).worker(0)
        running.tick()
        until(lambda: steps() == [1])
        drill.restore(url, drill.checkpoints(url)[0]["name"])
        with drill.job("ml", 1, lease=600, checkpoints=schedule).worker(0) as worker:
            worker.tick()
        # An unanswered question would have ended the lease by then.
        time.sleep(40)
        assert steps() == [1] and "runs it" in json.dumps(ctl.run(drill, "job", "show", "ml"))
        production.kill_node(1)
        until(lambda: steps() == [2])


def test_a_stalled_upload_is_retried(seaweedfs):
    uploads = []
    first, finished = threading.Lock(), threading.Event()

    class Proxy(http.server.BaseHTTPRequestHandler):
        def forward(self):
            body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
            if self.command == "PUT" and "/files/" in self.path:
                uploads.append(self.path)
                if first.acquire(blocking=False):
                    finished.wait()
                    return
            status, headers, body = request(seaweedfs, self.command, self.path, body, self.headers)
            self.send_response_only(status)
            for name, value in headers:
                if name != "Transfer-Encoding":
                    self.send_header(name, value)
            self.end_headers()
            self.wfile.write(body)

        do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = forward

    with serving(Proxy) as port:
        try:
            round_trip("s3://bucket/stalled", **s3(port), **AWS_KEYS)
        finally:
            finished.set()
    assert len(uploads) == len(set(uploads)) + 1
