import os

import pytest
from hosts import Network


@pytest.fixture(scope="session")
def network(tmp_path_factory):
    os.umask(0o022)
    for name in [name for name in os.environ if name.lower().endswith("_proxy") or name.startswith("HELM_")]:
        del os.environ[name]
    return Network(tmp_path_factory.mktemp("hosts"))
