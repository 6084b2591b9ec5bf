"""The list of all probes. To add a probe, write a module that defines `PROBE`, and name it here."""

from __future__ import annotations

from importlib import import_module

from .probe import Probe

_MODULES = (
    "uptime",
    "load",
    "cpu",
    "memory",
    "disks",
    "network",
    "pressure",
    "overhead",
    "devices",
    "cgroup",
    "gpus",
    "temperatures",
    "reboot",
    "users",
    "units",
    "unfinished",
    "ids",
    "power",
    "filesystems",
    "faults",
    "pools",
    "queries",
    "restarts",
    "oom",
    "packages",
)

PROBES: tuple[Probe, ...] = tuple(import_module(f".{name}", __package__).PROBE for name in _MODULES)
"""All probes, in the order of their output in a block."""
