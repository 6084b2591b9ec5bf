"""Written against 21845f0, and passing there. Never adapt it to a later release."""

# ruff: noqa

import asyncio
import pickle
from pathlib import Path

from gridtui import Fleet, health, push, settings
from gridtui.events import Seen
from gridtui.exec import *
from gridtui.inventory import *
from gridtui.jobs import JobId, Spec
from gridtui.model import Hush
from gridtui.store import folder


async def main():
    fleet = Fleet.open(["inventory.yaml"], settings.load())
    fleet.allow_changes()
    assert isinstance(selection("a", "b"), Selection)

    lines, ended = [], []
    async with fleet.holding():
        outcomes = await fleet.exec(
            Task(joined(["echo", "hi"])),
            leave="b",
            plan=Plan(batches=batches("1")),
            lines=lambda *line: lines.append(line),
            ended=ended.append,
        )
    assert (list(outcomes.values()), lines) == (ended, [("a", "stdout", [b"hi"])])
    assert isinstance(ended[0], Outcome) and ended[0].status is Ending.OK and text(ended[0].stdout) == "hi\n"

    Path("motd").write_text("welcome")
    plan = push.Plan(("motd",), str(Path("copy").resolve()))
    transfers = await fleet.push(plan, leave="b", say=print, told=lambda progress: None, ended=ended.append)
    assert transfers == {"a": ended[1]} and Path("copy").read_text() == "welcome"

    report = await fleet.check(leave="b", keep=False, seen=ended.append, problem=print)
    assert isinstance(report, health.Report) and ended[2].node.name == "a"
    assert [node.name for node in report.nodes] == ["a"]
    assert pickle.loads(b"cgridtui.health\nReport\n.") is health.Report

    await fleet.mute(["b"], Hush.SILENCED, seconds=60, why="new fans")
    assert [(mute.node, mute.why) for mute in fleet.mutes()] == [("b", "new fans")]
    assert (folder() / "alerts.json").exists()

    async with fleet.watching():
        async for event in fleet.events():
            if isinstance(event, Seen):
                break

    number = await fleet.submit(Spec("true"), held=True)
    assert fleet.jobs.live() and fleet.jobs.holder() is None
    fleet.jobs.cancel([JobId(number)])
    (job,) = await fleet.jobs.wait([JobId(number)], told=lambda progress: None)
    assert job.state == "cancelled"
    await fleet.close()


asyncio.run(main())
