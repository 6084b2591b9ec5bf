"""Transfer files over SFTP, for nodes without rsync. Importing this package loads asyncssh.

It supports files, directories, symbolic links, modes and times. A file is skipped if it is unchanged. Otherwise it is
written under a temporary name and then renamed. There are no deltas and no resuming, and an unsupported option fails
the transfer.
"""

from __future__ import annotations

from .transfer import transfer_files

__all__ = ["transfer_files"]
