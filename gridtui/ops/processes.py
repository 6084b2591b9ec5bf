"""Send a signal to a process.

`exec/signals.py` has the script, which never hits another process that has reused the PID.
"""

from __future__ import annotations

from ..errors import Cause
from ..exec import Task, signals
from ..exec.signals import SignalResult, SignalStatus
from ..monitor.probes import Process
from .handles import NodeHandle
from .operation import Operation
from .outcome import Outcome, Status, choose_status

_CAUSES = {SignalStatus.GONE: Cause.NOT_APPLICABLE, SignalStatus.DENIED: Cause.PERMISSION_DENIED}


class SignalProcess(Operation[SignalResult]):
    """Sends a signal to one process. Raises UsageError for an unsupported signal, or a protected process."""

    name = "signal"
    changes = True

    def __init__(self, process: Process, signal: str, *, sudo: bool = False) -> None:
        # The start time and the boot id tell this process from a later one with the same PID.
        command = signals.build_command(process.pid, process.started, process.boot, signal)
        timeout = signals.TIMEOUT_SUDO if sudo else signals.TIMEOUT
        self.needs_root = sudo
        self._task = Task(command, sudo=sudo, timeout=timeout, limit=4096)
        self._text = f"kill -{signal} {process.pid} ({process.name} of {process.user})"

    def describe_change(self, plan: Outcome[SignalResult]) -> str:
        return f"sudo {self._text}" if self.needs_root else self._text

    async def apply(self, node: NodeHandle, plan: Outcome[SignalResult]) -> Outcome[SignalResult]:
        """Send the signal. It fails if the process is gone, if we lack the permission, or if the command fails."""
        execution = await node.execute(self._task)
        result = signals.parse_result(execution)
        if result.ok:
            return Outcome(node.name, Status.CHANGED, message=result.text, value=result)

        # The script's answer is the best explanation. `execution.cause` is a failure such as a lost connection.
        cause = _CAUSES.get(result.status) or execution.cause or Cause.FAILED
        return Outcome(node.name, choose_status(cause), cause, result.text, result)
