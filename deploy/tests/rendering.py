"""Renders the chart without a cluster, optionally as if an earlier release were installed."""

from __future__ import annotations

import contextlib
import http.server
import json
import pathlib
import tempfile
import threading
from collections.abc import Iterator
from typing import Any

from support import CHART, run

#: Kubernetes objects by "Kind/name".
Objects = dict[str, Any]

TEMPLATE = ("helm", "template", "es", CHART, "--set=image=server:1")
#: What a pod's command adds to the settings.
POD_FLAGS = ("--advertise=https://es-0:7400", "--peers=https://es-0:7400,https://es-1:7400,https://es-2:7400")
KINDS = {
    "api/v1": ["ConfigMap", "Service"],
    "apis/apps/v1": ["StatefulSet"],
    "apis/batch/v1": ["Job"],
    "apis/policy/v1": ["PodDisruptionBudget"],
}


def render(*flags: str, template: tuple[object, ...] = TEMPLATE) -> Objects:
    """A second chart converts the output to JSON, so that the tests need no YAML parser."""
    with tempfile.TemporaryDirectory() as directory:
        chart = pathlib.Path(directory)
        (chart / "Chart.yaml").write_text("{apiVersion: v2, name: json, version: 1.0.0}")
        (chart / "input").write_text(run(*template, *flags).stdout)
        (chart / "templates").mkdir()
        (chart / "templates/output.yaml").write_text(
            '{{ range .Files.Get "input" | splitList "\\n---\\n" }}\n---\n{{ fromYaml . | toJson }}\n{{ end }}'
        )
        lines = run("helm", "template", chart).stdout.splitlines()
    objects = [json.loads(line) for line in lines if line.startswith("{")]
    return {f"{found['kind']}/{found['metadata']['name']}": found for found in objects}


def settings_map(objects: Objects) -> Any:
    """The ConfigMap from which the pods read their settings."""
    volumes = objects["StatefulSet/es"]["spec"]["template"]["spec"]["volumes"]
    return next(objects[f"ConfigMap/{one['configMap']['name']}"] for one in volumes if one["name"] == "config")


def api_replies(objects: Objects) -> dict[str, Any]:
    """The replies, by path, that Helm needs to discover the chart's kinds and to look up `objects`."""
    names = ("apps", "batch", "policy")
    groups = [{"name": name, "versions": [{"groupVersion": f"{name}/v1", "version": "v1"}]} for name in names]
    replies: dict[str, Any] = {
        "version": {"major": "1", "minor": "34", "gitVersion": "v1.34.0"},
        "api": {"versions": ["v1"]},
        "apis": {"groups": groups},
    }
    for path, kinds in KINDS.items():
        resources = [{"name": f"{kind.lower()}s", "kind": kind, "namespaced": True, "verbs": ["get"]} for kind in kinds]
        replies[path] = {"groupVersion": path.split("/", 1)[1], "resources": resources}
        for found in objects.values():
            if found["kind"] in kinds:
                replies[f"{path}/namespaces/default/{found['kind'].lower()}s/{found['metadata']['name']}"] = found
    maps = [found for found in objects.values() if found["kind"] == "ConfigMap"]
    replies["api/v1/namespaces/default/configmaps"] = {"apiVersion": "v1", "kind": "ConfigMapList", "items": maps}
    return replies


@contextlib.contextmanager
def installed(objects: Objects) -> Iterator[list[str]]:
    """Serves `objects` from a read-only mock of the API server. Yields the flags that make Helm use it."""
    replies = api_replies(objects)

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            reply = replies.get(self.path.split("?")[0].strip("/"))
            self.send_response(200 if reply else 404)
            self.send_header("Content-Type", "application/json")
            self.end_headers()
            self.wfile.write(json.dumps(reply).encode() if reply else b"")

    with http.server.HTTPServer(("127.0.0.1", 0), Handler) as server, tempfile.NamedTemporaryFile("w") as kubeconfig:
        config = {
            "clusters": [{"name": "mock", "cluster": {"server": f"http://127.0.0.1:{server.server_port}"}}],
            "contexts": [{"name": "mock", "context": {"cluster": "mock"}}],
            "current-context": "mock",
        }
        print(json.dumps(config), file=kubeconfig, flush=True)
        threading.Thread(target=server.serve_forever, args=(0.05,)).start()
        try:
            flags = ["--namespace=default", "--dry-run=server", "--is-upgrade", "--disable-openapi-validation"]
            yield [f"--kubeconfig={kubeconfig.name}", *flags]
        finally:
            server.shutdown()
