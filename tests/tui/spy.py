"""A read-only fleet, and a record of the calls that change something."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from gridtui.settings import GuardSettings

from .fakes.fleet import FakeFleet

FLEET = ("exec", "push", "signal", "shell", "rollback_playbook", "mute", "unmute")
JOBS = ("cancel", "retry", "hold", "release", "prioritise", "drain", "undrain", "dispatch", "submit_all", "fetch")
JOBS += ("forward_drain",)


def record_changes(fleet: FakeFleet) -> list[str]:
    """Return a list that records the names of calls that change something."""
    called: list[str] = []

    def spy(owner: Any, name: str) -> None:
        original = getattr(owner, name)

        def call(*args: Any, **more: Any) -> Any:
            if not (name == "playbook" and args[0].check):
                called.append(name)
            return original(*args, **more)

        setattr(owner, name, call)

    for name in (*FLEET, "playbook"):
        spy(fleet, name)
    for name in JOBS:
        spy(fleet.jobs, name)
    spy(fleet.files, "write")
    spy(fleet.services, "change")
    spy(fleet.audit, "record")  # the executor calls it before any operation changes a node
    return called


def read_only(fleet: FakeFleet) -> None:
    fleet.settings = replace(fleet.settings, guard=GuardSettings(read_only=True))
