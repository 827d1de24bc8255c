"""Runs the commands of the manual's two Kubernetes pages as they are written there."""

import json
import re

from support import ROOT, run

from .rig import images

PAGE = (ROOT / "docs/operations/kubernetes.md").read_text() + (ROOT / "docs/guide/kubernetes-jobs.md").read_text()
BLOCKS = re.findall(r"(?ms)^```\w+\n(.*?)^```", PAGE)
#: What the reader's shell still has from earlier blocks.
DEFINITIONS = re.findall(r"(?ms)^(?:certs|names)=[^\n]*|^\w+\(\) \{$.*?^\}$", PAGE)


def block(text):
    """The first block of code that contains `text`."""
    return next(one for one in BLOCKS if text in one)


def inline(text):
    """The one command in the prose that contains `text`."""
    prose = re.sub(r"(?ms)^```.*?^```", "", PAGE)
    (found,) = {one for one in re.findall(r"`([^`]+)`", prose) if text in one}
    return found


class Reader:
    """Has a shell in a directory that looks like a checkout."""

    def __init__(self, home):
        self.home = home
        self.certs = home / "evershard-certs"
        (home / "deploy").symlink_to(ROOT / "deploy")

    def shell(self, script, check=True):
        lines = [f"cd {self.home}", f"REGISTRY={images.REGISTRY}", *DEFINITIONS, script]
        return run("bash", "-e", "-o", "pipefail", "-c", "\n".join(lines), check=check, stdin="", seconds=600)

    def write_values(self, file, text, **values):
        """Writes the YAML `text`, in which `values` replace the top-level keys of the same names."""
        entries = re.split(r"(?m)^(?=\w)", text.replace("$REGISTRY", images.REGISTRY))
        kept = [entry for entry in entries if entry.partition(":")[0] not in values]
        added = [f"{key}: {json.dumps(value)}\n" for key, value in values.items()]
        (self.home / file).write_text("".join(kept + added))
