"""The memory and the CPUs that the host, the container or the batch job leaves to this process."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from pathlib import Path

import psutil

from raylaunch._internal.core.system.optional_files import read_or_empty


def free_memory(cgroups: str = "/sys/fs/cgroup") -> tuple[int, int]:
    """Return the available and the total memory, in bytes.

    The figures describe the host, the container or the batch job, whichever has the least memory available.
    """
    host_memory = psutil.virtual_memory()
    candidates: list[tuple[int, int]] = [(host_memory.available, host_memory.total)]

    for directory, limit_file, usage_file, prefix in _memory_cgroups(cgroups):
        limit, usage = (read_or_empty(directory / name).strip() for name in (limit_file, usage_file))
        if not limit.isdecimal() or not usage.isdecimal():  # The files may be missing, or the limit may be "max".
            continue
        counts = _read_counts(directory / "memory.stat")
        # Linux reclaims active page cache too, such as a data set that is read in every epoch. Neither figure includes
        # shared memory or memfds, which Linux can't reclaim.
        caches = (f"{prefix}inactive_file", f"{prefix}active_file")
        if all(name in counts for name in caches):
            candidates.append((int(limit) - int(usage) + sum(counts[name] for name in caches), int(limit)))
    return min(candidates)


def count_oom_kills(cgroups: str = "/sys/fs/cgroup") -> int:
    """Return how many processes of this process's cgroup the OOM killer has killed, or 0 if that is unknown."""
    # Only the innermost cgroup counts, because its ancestors also contain other users' jobs.
    directories = sorted((directory for directory, *_ in _memory_cgroups(cgroups)), key=lambda path: -len(path.parts))
    for directory in directories:
        for name in ("memory.events", "memory.oom_control"):  # cgroups v2 and v1
            if "oom_kill" in (counts := _read_counts(directory / name)):
                return counts["oom_kill"]
    return 0


def _read_counts(path: Path) -> dict[str, int]:
    return {name: int(count) for name, count in re.findall(r"^(\w+) (\d+)$", read_or_empty(path), re.MULTILINE)}


def _memory_cgroups(cgroups: str) -> Iterator[tuple[Path, str, str, str]]:
    """Yield each cgroup that may limit this process's memory.

    Each item has the directory, the files with the limit and the usage, and the prefix of the keys in memory.stat.
    A container sees its own cgroup as the root. Slurm sets a job's limit on an ancestor of the process's cgroup.
    """
    own_paths = {"/"}
    for path in re.findall(r"^\d+:(?:memory)?:(.*)$", read_or_empty("/proc/self/cgroup"), re.MULTILINE):
        own_paths.update(str(ancestor) for ancestor in (Path(path), *Path(path).parents))

    for path in own_paths:
        yield Path(f"{cgroups}{path}"), "memory.max", "memory.current", ""  # cgroups v2
        yield Path(f"{cgroups}/memory{path}"), "memory.limit_in_bytes", "memory.usage_in_bytes", "total_"


def usable_cpus(cgroups: str = "/sys/fs/cgroup") -> int:
    """Return the number of CPUs that this process may run on, or the container's CPU limit if that is lower."""
    cpus = len(os.sched_getaffinity(0))
    for names in (["cpu.max"], ["cpu/cpu.cfs_quota_us", "cpu/cpu.cfs_period_us"]):  # cgroups v2 and v1
        text = " ".join(read_or_empty(Path(cgroups, name)).strip() for name in names)
        if match := re.fullmatch(r"(\d+) (\d+)", text):  # Without a limit, the quota is "max" in v2, and -1 in v1.
            quota, period = map(int, match.groups())
            cpus = min(cpus, max(1, quota // period))
    return cpus
