"""The logs of many nodes as one stream: see `Queries.logs`.

- `stream` connects and reconnects, and `merge` orders the lines by time.
- `readers` (the journal and containers) and `files` read one source each, and remember their position in it.
- `shell` calls the functions of `node.sh` for them.
- `timestamps` finds the time in a line.
"""

from .model import LogLine, LogNotice, LogQuery

__all__ = ["LogLine", "LogNotice", "LogQuery"]
