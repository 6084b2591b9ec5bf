"""The programs that a user can run on a simulated node. Each prints what the monitor reports for that node.

To add one, write a function that takes a `Call` and returns its output, and list it in its module's `PROGRAMS`.
"""

from __future__ import annotations

from . import files, services, system
from .call import Call, NotSimulatedError, Program, ProgramError, Session

__all__ = ["PROGRAMS", "Call", "NotSimulatedError", "ProgramError", "Session"]

PROGRAMS: dict[str, Program] = {**system.PROGRAMS, **services.PROGRAMS, **files.PROGRAMS}
