"""Written against 2752dd2, and passing there. Never adapt it to a later release."""

# ruff: noqa

import asyncio
import dataclasses
import inspect

import gridtui
from gridtui import *
from gridtui.errors import UsageError
from gridtui.jobs import Jobs
from gridtui.model import MuteKind
from gridtui.ops.audit import AuditTrail

with connect("inventory.yaml") as grid:
    results = grid.on("a,b", exclude="b").run("echo hi").raise_for_status()
    assert isinstance(results, Results) and {name: result.text for name, result in results.items()} == {"a": "hi"}


async def main():
    async with Fleet.open(["inventory.yaml"]) as fleet:
        assert inspect.iscoroutinefunction(fleet.exec) and inspect.isasyncgenfunction(fleet.events)
        assert (await AsyncGrid(fleet).on("a").run("true")).ok
        assert fleet.status("a").node is fleet.nodes["a"] and fleet.monitor and not fleet.attached
        assert Jobs(fleet).list() == [] and AuditTrail(fleet)
        await fleet.alerts.mute(["a"], MuteKind.SILENCED, seconds=7200)
        assert fleet.status("a").verdict.mute.kind is MuteKind.SILENCED

    notes = []
    fleet.note = lambda *note: notes.append(note)
    fleet.alarm("a", "look")
    assert notes == [("a", "look")]

    guard = gridtui.settings.GuardSettings(read_only=True)
    fleet.settings = dataclasses.replace(fleet.settings, guard=guard)
    try:
        await fleet.exec("true")
    except UsageError:
        return
    raise AssertionError("not read-only")


asyncio.run(main())
