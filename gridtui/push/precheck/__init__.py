"""Look at a node before a transfer: find out what must keep its owner and mode, and whether to refuse the transfer.

Every transport does this: rsync, SFTP and the broadcast.

- `script` asks the node questions, through start.sh and questions.sh.
- `push` inspects the destination of a push, with the help of `layout`, `survey`, `entries` and `sshd`.
- `pull` checks the sources of a pull.
"""

from __future__ import annotations

from .pull import check_pull
from .push import explain_link, inspect_destination
from .script import MAX_OUTPUT, RefusedError
from .survey import find_unwritable

__all__ = ["MAX_OUTPUT", "RefusedError", "check_pull", "explain_link", "find_unwritable", "inspect_destination"]
