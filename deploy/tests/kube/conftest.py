import pytest
from support import run

from . import manual
from .rig.cluster import NAMESPACE, Cluster
from .servers import Servers


@pytest.fixture(scope="session")
def cluster():
    cluster = Cluster()
    yield cluster
    assert not [event for event in cluster.items("events").values() if event.get("reason") == "Pulling"]


@pytest.fixture(scope="session")
def reader(cluster):
    """A reader who has made the namespace and the secrets. An administrator has restricted it, and added a claim."""
    reader = manual.Reader(cluster.scratch)
    reader.shell(manual.block("kubectl create namespace"))
    levels = [f"pod-security.kubernetes.io/{mode}=restricted" for mode in ("enforce", "warn")]
    run("kubectl", "label", "namespace", NAMESPACE, *levels)
    cluster.add_shared_claim("checkpoints")
    return reader


@pytest.fixture(scope="session")
def shared(cluster, reader):
    """The directory of the claim `shared`, through which the tests steer their scripts."""
    return cluster.add_shared_claim("shared")


@pytest.fixture(scope="module")
def uninstalled(cluster, reader):
    servers = Servers(cluster, reader)
    yield servers
    servers.remove()


@pytest.fixture(scope="module")
def servers(uninstalled):
    """Each test leaves them healthy."""
    uninstalled.install()
    return uninstalled


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item):
    report = yield
    if report.failed and "cluster" in item.funcargs:
        report.sections.append(("Kubernetes", item.funcargs["cluster"].report()))
    return report
