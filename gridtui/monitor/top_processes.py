"""Find the process behind an alert for memory or load, so that the alert can name it. `commands` decides when."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from typing import TYPE_CHECKING

from ..errors import ProbeError, ShellError
from ..model import Reading, Sample, size
from .health import Rules
from .health.messages import TOP_RESOURCES
from .probes.commands import Result
from .probes.top import MAX_PROCESSES, Process
from .queries import list_processes

if TYPE_CHECKING:
    from ..ssh import Connection


def needs_top_process(sample: Sample, rules: Rules) -> bool:
    """Whether memory or load violates a threshold, so that the alert should name the process behind it."""
    # `TOP_RESOURCES` has the metrics of memory and load. A zone is the range of values that raise no alert.
    for metric in TOP_RESOURCES.keys() & rules.zones.keys():
        low, high = rules.zones[metric]
        value = sample.metrics.get(metric)
        if value is not None and not low <= value <= high:
            return True
    return False


async def find_top(connection: Connection) -> Result:
    """List the node's processes, and name the top ones. The result has no readings if that fails."""
    try:
        processes = await list_processes(connection, MAX_PROCESSES)
        return Result(readings=describe_top(processes))
    except ProbeError, ShellError:
        return Result()


def describe_top(processes: Iterable[Process]) -> dict[str, Reading]:
    """Name the program and user with the most memory (`mem`) and the most load (`cpu`).

    Only the texts of the readings matter, such as `java (user ann), 12.3 GB`. Their values are 0.
    """
    memory = Counter[str]()
    load = Counter[str]()
    for process in processes:
        name = f"{process.name} (user {process.user})"
        memory[name] += process.memory
        load[name] += int(process.cpu)
        if process.state in "RD":  # a process that waits for a CPU (R) or a disk (D) counts like one full core
            load[name] += 100

    readings = {}
    if any(used > 0 for used in memory.values()):
        name, used = memory.most_common(1)[0]
        readings["mem"] = Reading(0.0, f"{name}, {size(used)}")
    if any(percent > 0 for percent in load.values()):
        name, _ = load.most_common(1)[0]
        readings["cpu"] = Reading(0.0, name)
    return readings
