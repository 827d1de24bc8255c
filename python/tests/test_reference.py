"""Checks the manual's reference pages, example commands and links against the binaries and the source."""

import functools
import json
import re
import subprocess
from pathlib import Path

import pytest

import evershard as es

ROOT = Path(__file__).resolve().parents[2]
PAGES = [ROOT / "README.md", ROOT / "CHANGELOG.md", *sorted((ROOT / "docs").rglob("*.md"))]
PROGRAMS = ["evershard", "evershardctl", "evershard-doctor", "evershard-chaos"]
UNITS = {"KiB": 1 << 10, "MiB": 1 << 20, "GiB": 1 << 30}


def read(path):
    return (ROOT / path).read_text(encoding="utf-8")


def rows(text):
    """The cells of each table row that starts with code."""
    lines = re.findall(r"^\| (\[?`.*) \|$", text, re.MULTILINE)
    assert lines, "no table rows found"
    return [line.split(" | ") for line in lines]


def quoted(text):
    return re.findall(r"`([^`]+)`", text)


@functools.cache
def output(*command):
    """Runs with an empty environment, because EVERSHARD_* variables override defaults."""
    return subprocess.check_output(command, env={}, text=True, timeout=60)


def subcommands(*command):
    section = output(*command, "--help").partition("\nCommands:\n")[2].partition("\n\n")[0]
    return set(re.findall(r"^  (\S+)", section, re.MULTILINE)) - {"help"}


def flags(*command):
    return set(re.findall(r"^(?:  -\w, | {6})(--[\w-]+)", output(*command, "--help"), re.MULTILINE))


def leaf_commands(*command):
    children = subcommands(*command)
    return {leaf for child in children for leaf in leaf_commands(*command, child)} or {command}


def resolve(program, usage):
    """The command that a usage line names. Fails on an unknown subcommand or flag."""
    command, previous = (program,), ""
    for word in re.findall(r"[^\s\[\]]+", usage.partition(" -- ")[0]):
        if word.startswith("--"):
            assert word in flags(*command), f"unknown flag {word}: {program.name} {usage}"
        elif word in subcommands(*command):
            command += (word,)
        elif subcommands(*command):
            assert previous.startswith("--"), f"unknown command {word}: {program.name} {usage}"
        previous = word
    return command


@pytest.fixture(params=PROGRAMS)
def program(request, binary):
    path = Path(binary).with_name(request.param)
    if not path.exists():
        pytest.skip(f"{path} is not built")
    return path


def test_every_setting_is_listed_with_its_default(binary):
    actual = {}
    for line in output(binary, "server", "--print-config").splitlines():
        name, value = line.split(" = ")
        actual[name] = "empty" if json.loads(value) in ("", []) else value.strip('"')
    # --print-config shows this setting after deriving it from `listen`.
    assert actual["advertise"] == f"http://{actual['listen']}"
    actual["advertise"] = "empty"
    sizes = ("memory_budget", "flush_dirty_bytes", "log_hold_bytes", "direct_reads_above_bytes")
    rates = ("snapshot_bytes_per_second", "snapshot_busy_bytes_per_second", "compaction_bytes_per_s")
    for name in (*sizes, *rates, "apply_threads", "read_threads", "disk_read_threads"):
        assert int(actual[name]) > 0
        actual[name] = "auto"

    documented = {}
    for setting, default, _ in rows(read("docs/reference/configuration.md")):
        number, _, unit = default.partition(" ")
        documented[quoted(setting)[0]] = str(int(number) * UNITS[unit]) if unit else default
    assert documented == actual


def test_settings_without_a_flag_are_marked(binary):
    settings = [quoted(row[0])[0] for row in rows(read("docs/reference/configuration.md")) if "†" not in row[0]]
    documented = {"--" + name.replace("_", "-") for name in settings}
    documented.add("--nodes-on-host")
    assert documented == flags(binary, "server") - {"--config", "--print-config", "--help", "--version"}


def defined_metrics():
    """Types by name, from the source: a running node omits series that have had no event."""
    source = read("src/telemetry/metric_definitions.rs") + read("storage/src/lib.rs")
    kinds = {constant: kind for kind, constant in re.findall(r"(\w+)!\(\w+::(\w+)", source)}
    found = {name: kinds[constant] for constant, name in re.findall(r'const (\w+): &str =\s*"(\w+)"', source)}
    return found | {name: kind for kind, name in re.findall(r' = (\w+)\("(\w+)"', source)}


def test_every_metric_is_listed_with_its_type():
    documented = {"evershard_" + quoted(name)[0]: kind for name, kind, _ in rows(read("docs/reference/metrics.md"))}
    assert documented == defined_metrics()


def test_alerts_use_existing_metrics():
    used = set(re.findall(r"evershard_\w+\b(?!=)", read("docs/operations/monitoring.md")))
    assert used
    assert used <= set(defined_metrics())


def test_every_command_is_listed(program):
    section = read("docs/reference/cli.md").partition(f"\n## {program.name}\n")[2].partition("\n## ")[0]
    documented = {resolve(program, usage) for row in rows(section) for usage in quoted(row[0])}
    assert leaf_commands(program) <= documented


def test_examples_use_existing_commands_and_flags(program):
    text = "\n".join(read(page) for page in PAGES).replace("\\\n", " ")
    usages = re.findall(rf"(?:^ *|`)(?:bin/)?{program.name} ([^`#>|&\n]+)", text, re.MULTILINE)
    assert usages
    for usage in usages:
        resolve(program, usage)


def test_every_error_is_listed():
    documented = {name for row in rows(read("docs/reference/errors.md")) for name in quoted(row[0])}
    errors = {name for name in es.errors.__all__ if not issubclass(getattr(es.errors, name), Warning)}
    assert documented == errors - {"EvershardError"}


def anchors(page):
    headings = re.findall(r"^#+ (.+)", read(page), re.MULTILINE)
    return {re.sub(r"[^\w -]", "", heading).lower().replace(" ", "-") for heading in headings}


def test_links_resolve():
    broken = []
    for page in PAGES:
        prose = re.sub(r"```.*?```|`[^`]*`", "", read(page), flags=re.DOTALL)
        for link in re.findall(r"\]\(([^):]+)\)", prose):
            path, _, anchor = link.partition("#")
            target = page.parent / path if path else page
            if not target.exists() or (anchor and anchor not in anchors(target)):
                broken.append(f"{page.relative_to(ROOT)}: {link}")
    assert broken == []
