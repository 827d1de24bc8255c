"""A secured cluster, used from Python, HTTPS and the command line."""

import base64
import json
import os
import pathlib
import pickle
import ssl
import subprocess
import urllib.error
import urllib.request

import pytest

import evershard as es
from evershard.local import find_binary


@pytest.fixture(scope="module")
def secured():
    with es.local(shards=2, tls=True) as cluster:
        cluster.create_table("items", dim=1, optimizer=es.SGD(lr=1.0)).push([7], [[2.0]])
        yield cluster


def token(cluster, role):
    return (cluster.dir / "certs" / f"{role}.token").read_text().strip()


def connect(cluster, **credentials):
    return es.connect(cluster.endpoints, tls_ca=cluster.dir / "certs/ca.crt", **credentials)


def get(cluster, path, authorization=None):
    context = ssl.create_default_context(cafile=cluster.dir / "certs/ca.crt")
    context.verify_flags |= ssl.VERIFY_X509_STRICT
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=context))
    headers = {"Authorization": authorization} if authorization else {}
    try:
        with opener.open(urllib.request.Request(cluster.dashboard + path, headers=headers), timeout=30) as reply:
            return reply.status
    except urllib.error.HTTPError as error:
        return error.code


def test_roles_and_errors(secured):
    with pytest.raises(es.AccessDenied, match="requires a token"):
        connect(secured)
    with connect(secured, token=token(secured, "read")) as reader:
        with pytest.raises(es.AccessDenied, match="needs the role train"):
            reader.table("items").push([7], [[1.0]])
        assert reader.table("items").pull([7]).tolist() == [[-2.0]]


def test_a_pickle_holds_no_token_and_uses_the_environment(secured, monkeypatch):
    secret = token(secured, "read")
    with connect(secured, token=secret) as reader:
        saved = pickle.dumps(reader.table("items"))
    assert secret.encode() not in saved
    monkeypatch.setenv("EVERSHARD_TOKEN", secret)
    assert pickle.loads(saved).pull([7]).tolist() == [[-2.0]]


def test_every_page_but_the_probes_needs_a_token(secured):
    basic = "Basic " + base64.b64encode(f"me:{token(secured, 'read')}".encode()).decode()
    for path in ["", "main.js", "api/cluster", "metrics", "unknown"]:
        assert [get(secured, path), get(secured, path, "Bearer es_wrong")] == [401, 401], path
        for allowed in [basic, f"Bearer {token(secured, 'train')}"]:
            assert get(secured, path, allowed) == (404 if path == "unknown" else 200), path
    assert get(secured, "livez") == 200


def test_a_context_holds_the_credentials(secured, tmp_path):
    def ctl(*words):
        program = pathlib.Path(find_binary()).with_name("evershardctl")
        env = {**os.environ, "EVERSHARD_CONFIG": str(tmp_path / "ctl.toml")}
        return subprocess.run([program, *words], env=env, capture_output=True, text=True, timeout=120, check=False)

    certs = secured.dir / "certs"
    settings = ["--endpoints", ",".join(secured.endpoints), "--tls-ca", certs / "ca.crt"]
    assert ctl("context", "set", "prod", *settings).returncode == 0
    refused = ctl("status")
    assert refused.returncode == 1
    assert "requires a token" in refused.stderr
    assert ctl("context", "set", "prod", "--token-file", certs / "read.token").returncode == 0
    assert len(json.loads(ctl("node", "list", "--output", "json").stdout)["nodes"]) == 3
    assert "needs the role admin" in ctl("table", "drop", "items", "--yes").stderr
