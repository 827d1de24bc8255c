"""The programs of corpus/ have their right values on this tree."""

import corpus
import pytest
from corpus.script import CALM
from record_programs import record

import evershard as es

PROGRAMS = corpus.programs()


@pytest.fixture(scope="module")
def shared(binary, tmp_path_factory):
    with es.local(1, 2, str(tmp_path_factory.mktemp("corpus")), durability="memory", server_args=CALM) as cluster:
        yield cluster


def check(name, cluster, home):
    if missing := PROGRAMS[name].missing_modules():
        pytest.skip(f"it needs {' and '.join(missing)}")
    outcome = record(name, cluster.endpoints, home)
    assert outcome["faults"] + outcome["wrong_warnings"] == [], (home / "output").read_text()


def test_each_intended_difference_quotes_an_upgrade_step():
    changelog = corpus.CHANGELOG.read_text()
    assert [one for program in PROGRAMS.values() for one in program.differences if not one.is_in(changelog)] == []


@pytest.mark.parametrize("program", [name for name, one in PROGRAMS.items() if one.is_quick])
def test_a_quick_program(shared, tmp_path, program):
    check(program, shared, tmp_path)


@pytest.mark.parametrize("program", [name for name, one in PROGRAMS.items() if not one.is_quick])
def test_a_long_program(shared, tmp_path, program):
    check(program, shared, tmp_path)
