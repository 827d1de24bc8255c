"""The references of settings and metrics, from the macros that declare them.

A running server cannot list them: some settings have no flag, some defaults depend on its host, and many metrics appear
only after their first event.
"""

from __future__ import annotations

import re
from pathlib import Path

SETTINGS = """\
# Configuration

`evershard server` takes each setting from a flag (`--node-id`), the environment (`EVERSHARD_NODE_ID`) or the
`--config` TOML file (`node_id`), in that order. Settings marked † have no flag. Unknown keys and `EVERSHARD_*`
variables are errors, and a bad value stops startup and prints the valid range. Sizes are bytes, or have a unit:
`4GiB`, `500MB`. Changes need a restart. `--print-config` shows the effective values.

Most clusters need only `node_id`, `listen`, `advertise`, `http`, `data`, `peers`, `bootstrap_shards` and the
[TLS settings](../operations/security.md). Set `memory_budget` if workers share the host, and `zone` for failure
domains.

Defaults that follow the host or the cgroup are logged at startup. `--nodes-on-host N` divides the host and its disk
among N nodes. The async runtime uses half of a node's cores, unless `TOKIO_WORKER_THREADS` is set.

| Setting | Default | Meaning |
|---|---|---|"""
METRICS = """\
# Metrics

Nodes serve these to [Prometheus](../operations/monitoring.md) at `/metrics`. Values reset on restart, and many series
appear only after their first event.

Only the meta leader exports the `evershard_job_` metrics, with the label `training_job`, so aggregate them with
`max by (cluster, training_job)`. Job and table labels have their namespace as a prefix (`ads/name`), but `default/`
appears only where needed.

| Metric | Type | Meaning |
|---|---|---|"""
STRING = r'"((?:[^"\\]|\\.)*)"'


def source(directory: Path, name: str, call: str) -> str:
    """The file of this name that calls a macro, without its tests."""
    (text,) = [text for path in directory.rglob(name) if f"\n{call} {{" in (text := path.read_text(encoding="utf-8"))]
    return text.partition("\n#[cfg(test)]")[0]


def default(name: str, expression: str) -> str:
    """A constant Rust expression, as a user would write its value."""
    if expression.endswith("::new()"):
        return "none"
    if size := re.fullmatch(r"(\d+) << ([123])0", expression):
        return f"{size[1]}{' KMG'[int(size[2])]}iB"
    if address := re.fullmatch(r"SocketAddr::from\(\(\[(.*)\], (\d+)\)\)", expression):
        return f"{address[1].replace(', ', '.')}:{address[2]}"
    if path := re.fullmatch(r'PathBuf::from\("(.*)"\)', expression):
        return path[1]
    if plain := re.fullmatch(r"([\d_.]+|true|false)|[A-Z]\w+::([A-Z][a-z]+)", expression):
        return (plain[1] or plain[2]).replace("_", "").lower()
    raise ValueError(f"the default of {name} is computed, so its doc comment must end with [default: ...]")


def cell(text: str) -> str:
    """Quotes the flags and the names with underscores in a help text."""
    parts = text.replace("|", "\\|").split("`")
    parts[::2] = [re.sub(r"(--\w[\w-]*|\b\w+_\w+\b)", r"`\1`", part) for part in parts[::2]]
    return "`".join(parts)


def settings_page(directory: Path) -> str:
    body = source(directory, "settings.rs", "settings!").partition("\nsettings! {")[2].partition("\n}\n")[0]
    found = re.findall(r"((?: +///.*\n)+)([\s\S]*?)^ +(\w+): .*? =\s+(.*),$", body, re.MULTILINE)
    if len(found) != body.count("#[arg("):
        raise ValueError(f"read {len(found)} of {body.count('#[arg(')} settings")
    rows = [SETTINGS]
    for comment, attributes, name, expression in found:
        text = " ".join(comment.replace(" ///", " ").split())
        given = re.search(r" \[default: (.*?)\]", text)
        value = given[1] if given else default(name, expression)
        mark = " †" if "#[arg(skip)]" in attributes else ""
        rows.append(f"| `{name}`{mark} | {cell(value)} | {cell(text.replace(given[0], '') if given else text)} |")
    return "\n".join(rows)


def metrics(directory: Path) -> dict[str, tuple[str, str]]:
    """The type and the help text of each metric."""
    text = source(directory, "metric_definitions.rs", "define!")
    found = re.findall(rf'= (\w+)\(\s*"(evershard_\w+)"[^)]*\),\s*{STRING};', text, re.DOTALL)
    if len(found) != text.count('"evershard_'):
        raise ValueError("a metric's definition has an unknown form")
    # Other crates export the names of their metrics as constants, which are described by direct calls.
    direct = re.findall(rf"(\w+)!\(\s*\w+::(\w+),\s*Unit::\w+,\s*{STRING}", text, re.DOTALL)
    found += [(kind, f"evershard_{constant.lower()}", meaning) for kind, constant, meaning in direct]
    return {name: (kind, re.sub(r"\\\n\s*", "", meaning)) for kind, name, meaning in found}


def metrics_page(directory: Path) -> str:
    rows = [f"| `{name}` | {kind} | {cell(meaning)} |" for name, (kind, meaning) in sorted(metrics(directory).items())]
    return "\n".join([METRICS, *rows])
