"""CPU, memory and disk use of server processes, from /proc and the file system."""

from __future__ import annotations

import os
import re
from collections import defaultdict
from contextlib import suppress
from pathlib import Path

MIB = 1 << 20
#: Name prefixes of the threads that flush and compact.
BACKGROUND_THREADS = ("flush", "compact", "rocksdb")

#: Thread name and CPU seconds by thread id. The entry PROCESSES is the total, exited threads included.
CpuSample = dict[int, tuple[str, float]]
PROCESSES = 0


def parse_stat(text: str) -> tuple[str, float]:
    """The name without its number in a pool, and user plus system seconds."""
    name, rest = text.split("(", 1)[1].rsplit(")", 1)
    return re.sub(r"[-\d]+$", "", name), sum(map(int, rest.split()[11:13])) / os.sysconf("SC_CLK_TCK")


def cpu_seconds(pids: list[int]) -> float:
    return sum(parse_stat(Path(f"/proc/{pid}/stat").read_text())[1] for pid in pids)


def written_bytes(pids: list[int]) -> int:
    """Those that go to a block device, so none on tmpfs."""
    return sum(int(Path(f"/proc/{pid}/io").read_text().split("\nwrite_bytes:")[1].split()[0]) for pid in pids)


def sample_cpu(pids: list[int]) -> CpuSample:
    sample = {PROCESSES: ("", cpu_seconds(pids))}
    for pid in pids:
        for task in Path(f"/proc/{pid}/task").iterdir():
            with suppress(FileNotFoundError, ProcessLookupError):
                sample[int(task.name)] = parse_stat((task / "stat").read_text())
    return sample


def cpu_by_thread(before: CpuSample, after: CpuSample) -> dict[str, float]:
    """CPU seconds between two samples by thread name, largest first."""
    used: dict[str, float] = defaultdict(float)
    for thread, (name, seconds) in after.items():
        if thread != PROCESSES:
            used[name] += seconds - before.get(thread, ("", 0.0))[1]
    # Threads that exited, and rounding to clock ticks.
    used["(other)"] = after[PROCESSES][1] - before[PROCESSES][1] - sum(used.values())
    return {name: used[name] for name in sorted(used, key=lambda name: -used[name]) if used[name] > 1e-6}


def background(threads: dict[str, float]) -> float:
    return sum(used for name, used in threads.items() if name.startswith(BACKGROUND_THREADS))


def resident_bytes(pid: int, field: str = "VmRSS") -> int:
    return int(Path(f"/proc/{pid}/status").read_text().split(f"{field}:")[1].split()[0]) << 10


def disk_bytes(directory: Path) -> int:
    """Allocated bytes, counting hard links once. Files may disappear during the walk."""
    blocks = {}
    for parent, _, names in os.walk(directory):
        for name in names:
            with suppress(FileNotFoundError):
                status = Path(parent, name).stat()
                blocks[status.st_ino] = status.st_blocks
    return 512 * sum(blocks.values())
