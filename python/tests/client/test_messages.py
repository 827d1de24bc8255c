"""Help and error messages tell the user what to do."""

import os
import re
import subprocess

import pytest

import evershard as es


def test_the_server_help_shows_every_default(binary):
    text = subprocess.check_output([os.fspath(binary), "server", "--help"], text=True)
    options = dict(part.split(None, 1) for part in re.split(r"\n {6}--", text)[1:])
    assert "[default: 127.0.0.1:7400]" in options["listen"]
    assert {name for name, about in options.items() if "default:" not in about} == {"config", "print-config"}


def test_the_removed_warning_class_names_its_successor():
    with pytest.raises(ImportError, match=r"DataWarning was removed: delete the filters.*InexactRestart"):
        from evershard import DataWarning  # noqa: F401
    assert not hasattr(es, "OtherWarning")


def test_a_shard_without_a_majority_is_named_with_its_nodes():
    with es.local(nodes=3, shards=1) as cluster:
        cluster.create_table("t", 1, es.SGD(lr=1.0))
        with es.connect(cluster.endpoints, timeout=8) as client:
            table = client.table("t")
            table.push([1], [[1.0]])
            cluster.kill_node(2)
            cluster.kill_node(3)
            for call in (lambda: table.push([1], [[1.0]]), lambda: table.pull([1])):
                with pytest.raises(es.EvershardError, match=r"shard 0 has no majority.*node 2.*node 3"):
                    call()
