"""The logs of many nodes as one stream: see `Queries.logs`.

`stream` connects and reconnects, and `merge` orders lines by time. `readers` (journal, containers) and `files` remember their position in a
source. They call the functions of `node.sh` through `shell`. `timestamps` finds the time in a line.
"""

from .model import LogLine, LogNotice, LogQuery

__all__ = ["LogLine", "LogNotice", "LogQuery"]
