"""A run goes back to its own checkpoint, although the bucket of the cluster's schedule fails."""

import contextlib
import http.server
import os
import threading
import urllib.parse

import evershard as es
from corpus import program
from corpus.parts import BATCHES, loss_of, open_run, step, train
from corpus.script import CALM


@contextlib.contextmanager
def bucket(is_revoked):
    """Points this process, and those that it starts, at a bucket that is just good enough to accept a schedule."""

    class Handler(http.server.BaseHTTPRequestHandler):
        def answer(self):
            sent = self.rfile.read(int(self.headers.get("Content-Length", 0)))
            status, body = (403, b"<Error><Code>InvalidAccessKeyId</Code></Error>")
            if not is_revoked.is_set():
                status, body = self.serve(urllib.parse.urlsplit(self.path), sent)
            self.send_response(status)
            self.send_header("ETag", "0")
            self.send_header("Last-Modified", self.date_time_string())
            self.send_header("Content-Length", len(body))
            self.end_headers()
            if self.command != "HEAD":
                self.wfile.write(body)

        def serve(self, url, sent):
            if "list-type" in url.query:
                return 200, b"<ListBucketResult/>"
            if self.command == "PUT":
                if url.path in stored and "If-None-Match" in self.headers:
                    return 412, b""
                stored[url.path] = sent
                return 200, b""
            if self.command in ("DELETE", "POST"):
                return 200, b"<DeleteResult><Deleted><Key/></Deleted></DeleteResult>"
            return (200, stored[url.path]) if url.path in stored else (404, b"")

        do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = answer

    stored = {}
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        url = f"http://127.0.0.1:{server.server_port}"
        for name in [one for one in os.environ if one.startswith("AWS_")]:
            del os.environ[name]
        os.environ.update(AWS_ENDPOINT_URL=url, AWS_METADATA_ENDPOINT=url, AWS_ALLOW_HTTP="true", NO_PROXY="127.0.0.1")
        os.environ.update(AWS_ACCESS_KEY_ID="corpus", AWS_SECRET_ACCESS_KEY="a key for tests only")
        try:
            yield
        finally:
            server.shutdown()


@program()
def rewinds_while_the_clusters_bucket_refuses(script):
    is_revoked = threading.Event()
    url = (script.scratch / "target").as_uri()
    with bucket(is_revoked), es.local(1, 1, durability="memory", server_args=CALM) as cluster:
        done = script.ctl("cluster", "schedule", "--to=s3://backups/all", "--every-minutes=1000", cluster=cluster)
        assert done.returncode == 0, done.stderr
        is_revoked.set()
        schedule = es.CheckpointEvery(url, seconds=3600)
        with open_run(script, cluster=cluster, checkpoints=schedule) as run:
            for epoch in run.epochs(2):
                for ids in run.batches(BATCHES):
                    step(run, loss_of(run.model, ids))
                if not epoch:
                    cluster.checkpoint(url, "first")
        result = run.materialize()
        found = cluster.rewind("run", before_step=len(BATCHES) + 1)
        script.expect("checkpoint", found["checkpoint"], "first")
        with open_run(script, cluster=cluster, checkpoints=schedule) as again:
            train(again, 2)
        script.expect("model", again.materialize(), result)
