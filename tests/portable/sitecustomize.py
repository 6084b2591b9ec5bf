"""With this directory on PYTHONPATH, every Python lacks the names that macOS lacks: `make test-portable`."""

import _socket
import fcntl
import os
import posix
import select
import socket
import time

LINUX_ONLY = """memfd_create pidfd_open O_PATH O_TMPFILE O_NOATIME sched_getaffinity sched_setaffinity waitid pipe2 \
eventfd splice
fdatasync posix_fadvise posix_fallocate copy_file_range getxattr setxattr listxattr CLOCK_BOOTTIME epoll F_SETPIPE_SZ
SO_PEERCRED SO_BINDTODEVICE SOCK_NONBLOCK SOCK_CLOEXEC MSG_ERRQUEUE TCP_QUICKACK TCP_INFO TCP_KEEPIDLE AF_NETLINK"""

for module in (os, posix, socket, _socket, time, select, fcntl):
    for name in LINUX_ONLY.split():
        vars(module).pop(name, None)
    if hasattr(module, "__all__"):
        module.__all__ = [name for name in module.__all__ if hasattr(module, name)]
os.process_cpu_count = os.cpu_count
import selectors  # noqa: E402

selectors.DefaultSelector = selectors.PollSelector
