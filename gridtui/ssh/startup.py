"""Import asyncssh without its search for optional C libraries, which starts the compiler and the linker twice for each missing one."""

from __future__ import annotations

import ctypes.util
import importlib
import os
import subprocess


def import_asyncssh() -> None:
    """Saves 0.3 s where gcc is installed. For the command line only, because it briefly replaces a function of ctypes."""
    find_library = ctypes.util.find_library
    try:
        installed = subprocess.run(["/sbin/ldconfig", "-p"], capture_output=True, check=True).stdout
    except (OSError, subprocess.CalledProcessError):
        return
    if not os.environ.get("LD_LIBRARY_PATH"):
        ctypes.util.find_library = lambda name: find_library(name) if f"lib{name}.".encode() in installed else None
    try:
        importlib.import_module("asyncssh")
    finally:
        ctypes.util.find_library = find_library
