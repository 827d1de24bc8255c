"""What the chart accepts and refuses, without a cluster."""

import re

import pytest
from rendering import POD_FLAGS
from support import BIN, CHART, ROOT, run


def test_lint_passes_and_the_version_is_the_servers():
    run("helm", "lint", "--strict", CHART, "--set=image=server:1,example.image=worker:1")
    version = re.search(r'(?m)^version = "(.*)"', (ROOT / "Cargo.toml").read_text())[1]
    assert f'appVersion: "{version}"' in (CHART / "Chart.yaml").read_text()


@pytest.mark.parametrize(
    ("setting", "named"),
    [
        ("image=", "image"),
        ("replicas=5", "replicas"),
        ("nodes=2", "bootstrap.replicas"),
        ("config.tls_cert=/other", "config.tls_cert"),
        ("config.node_id=7", "config.node_id"),
        ("zones={a b}", "zones"),
        ("env[0].name=POD_NAME", "POD_NAME"),
        ("imagePullPolicy=never", "imagePullPolicy"),
        ("checkpointPrefixes={/checkpoints}", "checkpointPrefixes"),
    ],
)
def test_a_wrong_value_is_refused_by_name(setting, named):
    done = run("helm", "template", CHART, "--set=image=server:1", f"--set={setting}", check=False)
    assert done.returncode != 0 and named in done.stderr


def test_settings_reach_the_server_with_their_types(tmp_path):
    values = tmp_path / "values.yaml"
    values.write_text(
        "image: server:1\n"
        "config: {flush_dirty_bytes: 134217728, auto_balance: false, archive: 'file:///a \"b\" $c'}\n"
    )
    rendered = run("helm", "template", "es", CHART, "-f", values, "--show-only=templates/configmap.yaml").stdout
    config = tmp_path / "evershard.toml"
    config.write_text(rendered.split("evershard.toml: |")[1])
    flags = ["--config", config, *POD_FLAGS, "--print-config"]
    printed = run(BIN / "evershard", "server", *flags).stdout
    for expected in ("flush_dirty_bytes = 134217728", "auto_balance = false", 'file:///a "b" $c'):
        assert expected in printed
