"""Written against 37ea19c, and passing there. Never adapt it to a later release."""

# ruff: noqa

import asyncio
import pathlib

import gridtui
from gridtui import *

pathlib.Path("app.log").write_text("first\nsecond\n")

with connect("inventory.yaml") as grid:
    a = grid.on("a")
    assert [line.text for line in a.logs(file=str(pathlib.Path("app.log").resolve()))] == ["first", "second"]

    (mute,) = a.mute("30min", why="new release")
    assert (mute.node, mute.kind, mute.why) == ("a", "silenced", "new release")
    grid.on("b").mute(kind="maintenance")
    assert {mute.node: mute.kind for mute in grid.mutes()} == {"a": "silenced", "b": "maintenance"}
    assert [mute.node for mute in grid.unmute()] == ["a"]
    assert [mute.node for mute in grid.unmute(kind="maintenance")] == ["b"]

    assert all(isinstance(event, Progress) for event in a.events(timeout=0.2))


async def main():
    async with connect_async("inventory.yaml") as grid:
        results = await grid.on("b").run("cat", stdin="hi")
        assert results["b"].text == "hi"
        assert await grid.mutes() == []


asyncio.run(main())
