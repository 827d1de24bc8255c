"""The command reference, from what the programs print for `--help`."""

from __future__ import annotations

import ast
import functools
import re
import subprocess
from collections.abc import Iterator
from pathlib import Path

PROGRAMS = ("evershard", "evershardctl", "evershard-doctor", "evershard-chaos")
INTRODUCTION = """\
# Commands

This is the `--help` of every command. A flag that a program or a group of commands lists is not repeated under each of
its commands. `evershard-bench`, which measures the Rust client, comes only from `make build` and has its own help."""
#: Its flags have a page of their own, and defaults that depend on the host.
SERVER = "The flags are the [settings](configuration.md)."


@functools.cache
def help_of(*command: str | Path) -> str:
    """Runs with an empty environment, because help texts show the values of variables."""
    return subprocess.check_output([*command, "--help"], env={}, encoding="utf-8", timeout=60)


def subcommands(*command: str | Path) -> list[str]:
    section = help_of(*command).partition("\nCommands:\n")[2].partition("\n\n")[0]
    return [name for name in re.findall(r"^  (\S+)", section, re.MULTILINE) if name != "help"]


def prose(text: str) -> str:
    """One line, in which Markdown finds no tag or emphasis."""
    parts = " ".join(text.split()).split("`")
    parts[::2] = [part.replace("<", "&lt;").replace("*", "\\*") for part in parts[::2]]
    return "`".join(parts)


def options(section: str) -> Iterator[tuple[str, str]]:
    """The name and the list item of each argument or flag, in either of clap's layouts."""
    for item in re.split(r"\n(?= {2}[-<\[]| {6}--)", "\n" + section)[1:]:
        name, text = [*re.split(r"\s{2,}", item.strip(), maxsplit=1), ""][:2]
        values = re.findall(r"\n +- ([\w-]+):? *(.*)", text)
        text = re.sub(r"Possible values:(\n +- .*)+", "", text)
        lines = [f"- `{name}`: {prose(text)}", *(f"    - `{value}`: {prose(meaning)}" for value, meaning in values)]
        if not name.endswith(("--help", "--version")):
            yield name, "\n".join(line.rstrip(": ") for line in lines)


def describe(program: Path, path: tuple[str, ...], inherited: frozenset[str]) -> Iterator[str]:
    name = " ".join([program.name, *path])
    about, _, rest = ("\n" + help_of(program, *path)).partition("\nUsage: ")
    usage, _, rest = rest.partition("\n\n")
    yield f"{'#' * (len(path) + 2)} {name}"
    yield from map(prose, about.split("\n\n"))
    yield f"```text\n{usage}\n```"
    items: dict[str, str] = {}
    notes = []
    for section in re.split(r"\n\n(?=\S)", rest.rstrip()):
        title, _, body = section.partition(":\n")
        if re.match(r" {2}[-<\[]| {6}--", body) and "\n" not in title:
            items.update(options(body))
        elif title != "Commands":
            notes.append(section)
    if name == "evershard server":
        yield SERVER
    else:
        yield "\n".join(item for flag, item in items.items() if flag not in inherited)
    if notes:
        yield "```text\n" + "\n\n".join(notes) + "\n```"
    for child in subcommands(program, *path):
        yield from describe(program, (*path, child), inherited | set(items))


def module_command(package: Path, name: str) -> list[str]:
    """Its help is its docstring, which is read here because running it needs the built package."""
    text = ast.get_docstring(ast.parse((package / f"{name}.py").read_text(encoding="utf-8")))
    return [f"## python -m evershard.{name}", f"```text\n{text}\n```"]


def page(directory: Path, package: Path) -> str:
    blocks = [block for name in PROGRAMS for block in describe(directory / name, (), frozenset())]
    blocks += [block for name in ("check_resume", "slurm") for block in module_command(package, name)]
    return "\n\n".join([INTRODUCTION, *filter(None, blocks)])
