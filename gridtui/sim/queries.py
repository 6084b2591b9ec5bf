"""The shell in which the monitor runs its queries on a simulated node. It knows those for pools and data mounts."""

from __future__ import annotations

from .machine import Machine
from .pools import report_pools

_KEPT_BYTES = 400
"""The end of a script tells which query it is."""


class SimQueryShell:
    """A `CommandHandler` that reads a script, and answers at its end."""

    wake_at: float | None = None
    drops_requests = False

    def __init__(self, machine: Machine) -> None:
        self.status: int | None = None
        self.stderr = b""
        self._machine = machine
        self._end_of_script = b""

    def feed(self, data: bytes) -> bytes:
        self._end_of_script = (self._end_of_script + data)[-_KEPT_BYTES:]
        return b""

    def end_input(self) -> bytes:
        if b"run_query pools " in self._end_of_script:
            output = report_pools(self._machine)
        elif b"| print_mounts" in self._end_of_script:
            output = _list_data_mounts(self._machine)
        else:
            self.status = 127
            self.stderr = b"simulated nodes cannot run scripts or transfer files\n"
            return b""
        self.status = 0
        return f"@gridtui\n{output}".encode()


def _list_data_mounts(machine: Machine) -> str:
    """Imitate monitor/data_mounts.sh."""
    points = [volume.mount for volume in machine.profile.hardware.volumes if volume.mount != "/"]
    return "".join(f"data {point} -\n" for point in points) + "other / -\n"
