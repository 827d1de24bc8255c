"""Which changes to an installed release the chart refuses. A mock stands in for the API server."""

from __future__ import annotations

import re

import pytest
from rendering import TEMPLATE, Objects, installed, render, settings_map
from support import ROOT, run


def refusal(objects: Objects, *flags: str) -> str:
    """Helm's error for an upgrade from `objects`, or an empty string if the chart accepts it."""
    with installed(objects) as cluster:
        done = run(*TEMPLATE, *cluster, *flags, check=False)
    return done.stderr if done.returncode else ""


@pytest.fixture
def five_nodes() -> Objects:
    return render("--set=nodes=5")


def test_an_upgrade_that_omits_nodes_is_refused(five_nodes: Objects) -> None:
    error = refusal(five_nodes, "--set=image=server:2")
    assert "from 5 to 3" in error and "removedNodes: [4,5]" in error


@pytest.mark.parametrize("values", ["nodes=5", "nodes=6", "nodes=4,removedNodes={5}", "removedNodes={5,4}"])
def test_keeping_adding_and_confirmed_removal_are_accepted(five_nodes: Objects, values: str) -> None:
    assert refusal(five_nodes, f"--set={values}") == ""


def test_every_node_that_stops_needs_confirmation(five_nodes: Objects) -> None:
    assert "from 5 to 3" in refusal(five_nodes, "--set-json=removedNodes=[5]")
    assert refusal(five_nodes, "--set-json=removedNodes=[4,5]") == ""


def test_a_confirmation_cannot_outlive_the_return_of_its_node() -> None:
    assert "removedNodes lists node 4" in refusal(render(), "--set=nodes=4,removedNodes={4}")


def test_orphaned_pods_are_protected_too(five_nodes: Objects) -> None:
    del five_nodes["StatefulSet/es"]
    assert "from 5 to 3" in refusal(five_nodes)
    assert refusal(five_nodes, "--set=nodes=5") == ""


@pytest.mark.parametrize("name", ["es", "es-settings-1"], ids=["chart 0.4.0", "later charts"])
def test_an_upgrade_leaves_the_settings_of_old_pods_alone(name: str) -> None:
    old, foreign = settings_map(render()), settings_map(render("--set=config.memory_budget=1GiB"))
    old["metadata"]["name"] = name
    foreign["metadata"]["labels"]["app.kubernetes.io/instance"] = "other"
    with installed({"old": old, "foreign": foreign}) as cluster:
        objects = render(*cluster, "--set=config.misspelled=1")
    assert objects.pop(f"ConfigMap/{name}") == old
    assert objects == render("--namespace=default", "--set=config.misspelled=1")


def test_an_installed_example_keeps_its_form() -> None:
    """The API server refuses a change of these fields."""
    example = "--set=example.image=worker:1"
    new = render(example)["Job/es-example"]
    old = render(example, "--kube-version=1.28.0")["Job/es-example"]
    del old["spec"]["template"]["spec"]["shareProcessNamespace"]
    assert "backoffLimitPerIndex" in new["spec"] and "backoffLimitPerIndex" not in old["spec"]
    for job in (old, new):
        with installed({"job": job}) as cluster:
            assert render(*cluster, example)["Job/es-example"]["spec"] == job["spec"]


def test_a_first_install_is_accepted() -> None:
    assert refusal({}) == ""


def test_a_new_volume_size_needs_a_new_stateful_set() -> None:
    objects = render()
    error = refusal(objects, "--set=storage.size=200Gi")
    assert "from 100Gi to 200Gi" in error and "--cascade=orphan" in error
    del objects["StatefulSet/es"]
    assert refusal(objects, "--set=storage.size=200Gi") == ""


@pytest.mark.parametrize(
    ("stored", "written"), [("1Ti", "1024Gi"), ("512Gi", "0.5Ti"), ("1100M", "1.1G"), ("100e9", "100G")]
)
def test_another_spelling_of_the_volume_size_is_accepted(stored: str, written: str) -> None:
    """The API server stores quantities in a canonical form."""
    assert refusal(render(f"--set-string=storage.size={stored}"), f"--set-string=storage.size={written}") == ""


def test_the_manual_passes_the_values_file_to_every_install_and_upgrade() -> None:
    page = (ROOT / "docs/operations/kubernetes.md").read_text() + (ROOT / "docs/guide/kubernetes-jobs.md").read_text()
    commands = re.findall(r"(?m)^helm (?:install|upgrade) .*", page)
    assert {command.split()[1] for command in commands} == {"install", "upgrade"}
    assert all("--values" in command and "--set" not in command for command in commands)
