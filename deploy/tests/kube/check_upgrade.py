"""From the latest release's chart to this one, under a job of that release's client."""

import os

from support import ROOT, run

from .counter import Counter
from .rig import images


def test_an_upgrade_of_chart_and_image_restarts_the_servers_once(cluster, reader, uninstalled, shared):
    servers = uninstalled
    archive = reader.home / "previous.tar"
    chart = f"{os.environ['PREVIOUS_COMMIT']}:deploy/helm"
    run("git", "-c", "safe.directory=*", "-C", ROOT, "archive", "--prefix=previous/", f"--output={archive}", chart)
    reader.shell(f"tar -xf {archive}")
    # A release that includes the example has a Job, which no upgrade can change.
    example = {"image": images.PREVIOUS_WORKER, "workers": 1, "steps": 5}
    install = "helm install evershard previous/evershard --values evershard.yaml"
    servers.install(install, image=images.PREVIOUS_SERVER, example=example)
    counter = Counter(cluster, shared, "upgrade", images.PREVIOUS_WORKER, rows=100)
    counter.wait_for_steps()

    def generation():
        return cluster.items("statefulsets")["evershard"]["metadata"]["generation"]

    before = generation()
    uids = servers.uids()
    # A newer chart can write settings that the previous server refuses.
    image = f"--set=image={images.SERVER}"
    run("helm", "upgrade", "evershard", ROOT / "deploy/helm/evershard", "--reuse-values", image)
    servers.upgrade(image=images.SERVER)
    assert generation() == before + 1
    servers.wait_replaced(uids)
    servers.wait_ready()
    reader.shell("ctl cluster raise-version --yes\nhelm test evershard")
    counter.finish()
    servers.assert_intact()
