"""The faults. Each returns when it has ended, or when the replacement containers have started."""

from __future__ import annotations

import concurrent.futures
import random
import time
from collections.abc import Callable

from support import wait_for

from .deployment import Deployment
from .engine import Host

#: Twice a worker's lease.
OUTAGE_SECONDS = 20
RECOVERY_POINT_SECONDS = 180


def together(action: Callable[[Host], None], hosts: tuple[Host, ...]) -> None:
    with concurrent.futures.ThreadPoolExecutor() as pool:
        list(pool.map(action, hosts))


def kill(host: Host) -> None:
    restarts = host.inspect("RestartCount")
    host.kill()
    wait_for(f"the end of {host.name}", lambda: host.inspect("RestartCount") != restarts)


def pause(host: Host) -> None:
    host.pause()
    time.sleep(OUTAGE_SECONDS)
    host.unpause()


def disconnect(host: Host) -> None:
    host.disconnect()
    time.sleep(OUTAGE_SECONDS)
    host.connect()


def replace(*hosts: Host, loses_volume: bool = False) -> None:
    """As after a power failure: the hosts save nothing, and their peers see silence instead of closed connections."""
    for action in (Host.pause, Host.disconnect, Host.remove):
        together(action, hosts)
    if loses_volume:
        together(Host.remove_volume, hosts)
    together(Host.create, hosts)


def evict(*hosts: Host) -> None:
    for action in (Host.stop, Host.remove, Host.create):
        together(action, hosts)


def lose_power(site: Deployment) -> None:
    """At any time between two recovery points, or during one."""
    delay = random.uniform(0, RECOVERY_POINT_SECONDS)
    print(f"the power fails in {delay:.1f} s", flush=True)
    time.sleep(delay)
    replace(*site.trainers, *site.servers)


def hang(site: Deployment) -> None:
    request = site.mailbox / "hang"
    request.touch()
    wait_for("the rank to hang", lambda: not request.exists())


# Trainers 1 and 2 are those that have the seats at that time. The first also serves the ranks' store.
FAULTS: dict[str, Callable[[Deployment], None]] = {
    "kill-server": lambda site: kill(site.leader()),
    "pause-server": lambda site: pause(site.leader()),
    "disconnect-server": lambda site: disconnect(site.leader()),
    "replace-server": lambda site: replace(site.leader()),
    "lose-server-volume": lambda site: replace(site.leader(), loses_volume=True),
    "kill-trainer-1": lambda site: kill(site.seated()[0]),
    "kill-trainer-2": lambda site: kill(site.seated()[1]),
    "pause-trainer-1": lambda site: pause(site.seated()[0]),
    "pause-trainer-2": lambda site: pause(site.seated()[1]),
    "disconnect-trainer-1": lambda site: disconnect(site.seated()[0]),
    "disconnect-trainer-2": lambda site: disconnect(site.seated()[1]),
    "replace-trainer-1": lambda site: replace(site.seated()[0]),
    "replace-trainer-2": lambda site: replace(site.seated()[1]),
    "hang-rank": hang,
    "evict-both-trainers": lambda site: evict(*site.seated()),
    "lose-both-trainers": lambda site: replace(*site.seated()),
    "lose-power": lose_power,
}
#: The only fault that may take a stepwise job back, because it also takes the mirror.
LOSES_STATE = "lose-power"
