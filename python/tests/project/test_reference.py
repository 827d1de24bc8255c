"""Checks that the generated references are current, and the manual's example commands and links."""

import re
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[3]
sys.path.append(str(ROOT / "scripts"))

import reference  # noqa: E402
import reference_server  # noqa: E402
from reference_commands import PROGRAMS, help_of, subcommands  # noqa: E402

PAGES = [*sorted(ROOT.glob("*.md")), ROOT / "examples/README.md", *sorted((ROOT / "docs").rglob("*.md"))]


def read(path):
    return (ROOT / path).read_text(encoding="utf-8")


def flags(*command):
    return set(re.findall(r"^(?:  -\w, | {6})(--[\w-]+)", help_of(*command), re.MULTILINE))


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


def test_the_generated_pages_are_current(binary):
    programs = Path(binary).parent
    if not all((programs / name).exists() for name in PROGRAMS):
        pytest.skip(f"{programs} lacks some of {PROGRAMS}")
    stale = [path.name for path, text in reference.pages(programs).items() if read(path) != text]
    assert stale == [], "run `make reference`"


def test_the_manual_names_existing_metrics():
    text = "".join(read(page) for page in (ROOT / "docs/operations").glob("*.md"))
    used = set(re.findall(r"evershard_\w+\b(?!=)", text))
    assert used
    assert used <= set(reference_server.metrics(ROOT / "src"))


def test_examples_use_existing_commands_and_flags(program):
    text = "\n".join(read(page) for page in PAGES if page.name != "cli.md").replace("\\\n", " ")
    usages = re.findall(rf"(?:^ *|`)(?:bin/)?{program.name} ([^`#>|&\n]+)", text, re.MULTILINE)
    assert usages
    for usage in usages:
        resolve(program, usage)


def test_image_tags_and_the_chart_follow_the_version():
    version = re.search(r'(?m)^version = "(.*)"', read("Cargo.toml"))[1]
    files = [*(page for page in PAGES if not page.name.startswith("CHANGELOG")), ROOT / "deploy/Dockerfile"]
    tag = re.compile(r"\bevershard(?:-worker)?:v?(\d+(?:\.\d+)+)")
    tags = {(file.name, found) for file in files for found in tag.findall(read(file))}
    assert tags
    assert tags == {(name, version) for name, _ in tags}
    charts = read("deploy/helm/evershard/Chart.yaml") + read("deploy/helm/evershard-job/Chart.yaml")
    assert re.findall(r'(?m)^(?:version|appVersion): "?([^"\n]+)', charts) == [version] * 4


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


@pytest.mark.parametrize(("folder", "patterns"), [("docs", ["**/*.md"]), ("examples", ["*.py", "*.sbatch"])])
def test_an_index_lists_every_file(folder, patterns):
    files = {path.relative_to(ROOT / folder).as_posix() for one in patterns for path in (ROOT / folder).glob(one)}
    assert files - set(re.findall(r"\]\(([^)]+)\)", read(f"{folder}/README.md"))) == {"README.md"} & files
