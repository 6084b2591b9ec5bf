"""The engine `htcondor`.

`submit` writes submit files, `status` parses replies, and `engine` connects them. `access.sh` runs on the access point
(the machine with the queue), and `run.sh` in the job's slot.
"""

from .engine import HtcondorEngine

__all__ = ["HtcondorEngine"]
