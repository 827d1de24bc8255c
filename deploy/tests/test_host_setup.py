"""How docs/operations/deploy.md prepares a host."""

import pathlib
import re

from rendering import render
from support import ROOT, run

MANUAL = (ROOT / "docs/operations/deploy.md").read_text()


def test_the_user_has_the_same_ids_as_on_every_other_host_and_in_pods(tmp_path: pathlib.Path) -> None:
    (tmp_path / "etc").mkdir()
    for name in ("passwd", "group"):
        (tmp_path / "etc" / name).touch()
    (command,) = re.findall(r"'([^']*useradd [^']*)\n *install ", MANUAL)
    run("sh", "-ec", re.sub(r"\b(useradd|groupadd) ", rf"\1 --prefix {tmp_path} ", command))
    pod = render()["StatefulSet/es"]["spec"]["template"]["spec"]["securityContext"]
    name, _, uid, gid, *_ = (tmp_path / "etc/passwd").read_text().split(":")
    assert (name, int(uid), int(gid)) == ("evershard", pod["runAsUser"], pod["runAsGroup"])


def test_both_guides_name_the_file_systems_that_keep_the_log_reserve() -> None:
    for page in (MANUAL, (ROOT / "docs/operations/kubernetes.md").read_text()):
        assert all(name in page for name in ("ext4", "XFS", "ZFS", "Btrfs"))
