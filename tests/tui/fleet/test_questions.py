"""Which node is free, who works where, which needs a reboot, and what they run."""

import asyncio
import os
import time
from collections import defaultdict
from dataclasses import replace

import pytest

from gridtui.errors import GridtuiError
from gridtui.model import Layer, Reach
from gridtui.monitor.probes.gpus import Gpu, GpuProcess
from gridtui.monitor.probes.reboot import Reboot
from gridtui.monitor.probes.users import LoginSession
from gridtui.playbooks.uses import NodeUse
from gridtui.settings import state_folder
from gridtui.tui.feed import StatusFeed
from gridtui.tui.fleet.usage import UsageSurvey, judge_usage

from ..fakes.fleet import FakeFleet
from ..screens import make_dashboard, screen_text, table, until, wait_for_start


def set_sample(fleet, name, parts=(), **metrics):
    fake = fleet.fakes[name]
    fake.sample = replace(fake.sample, parts=dict(parts), metrics={"cpu": 1.0, "load.cpu": 0.0} | metrics)


@pytest.mark.parametrize(
    ("metrics", "parts", "uses", "shown"),
    [
        ({}, {}, [], "free"),
        ({}, {}, None, ""),  # not asked yet
        ({}, {}, [("", "unknown")], ""),  # hidepid
        ({}, {}, [("", "unseen")], "free"),
        ({}, {}, [("", "inhibitor")], "busy"),
        ({"cpu": 98.0}, {}, [], "busy"),
        ({"load.cpu": 0.9}, {}, None, "busy"),
        ({}, {}, [("bo", "process"), ("ann", "tunnel")], "ann, bo"),
        ({}, {"users": (LoginSession("ann", "pts/0", "", 1.0),)}, None, "ann"),
        ({}, {"gpus": (Gpu("A", processes=(GpuProcess(7, 1, "bo"),)),)}, [], "bo"),
        ({}, {"gpus": (Gpu("A", processes=(GpuProcess(7, 1),)),)}, [], "busy"),
    ],
)
def test_a_node_is_free_only_if_it_was_seen_to_be(metrics, parts, uses, shown):
    (fleet := FakeFleet(1)).advance()
    set_sample(fleet, "db01", parts, **metrics)
    uses = uses and [NodeUse(user, kind, "") for user, kind in uses]
    assert str(judge_usage(status := fleet.status("db01"), uses)) == shown
    assert str(judge_usage(replace(status, reach=Reach(0.0, Layer.TCP)), uses)) != "free"


@pytest.mark.parametrize(
    ("words", "names", "shown"),
    [
        ("free", ["gpu05", "web03"], "free"),
        ("ann", ["gpu02"], "ann"),
        ("who", ["db01", "db04", "gpu02", "gpu05", "web03"], "ann"),
        ("reboot", ["web03"], "needs a reboot"),
        ("ubuntu", ["gpu05"], "Ubuntu 24.04.1 LTS"),
        ("6.1 free", ["web03"], "6.1.0-25-amd64"),
        ("kernel", ["db01", "db04", "gpu02", "gpu05", "web03"], "6.8.0-45-generic"),
    ],
)
async def test_one_word_answers_at_80_columns(words, names, shown):
    async def list_uses(name):
        return [NodeUse("ann", "process", "runs sleep")] * (name == "gpu02")

    (fleet := FakeFleet(5)).advance(3)
    fleet.list_uses = list_uses
    for name in fleet.nodes:
        set_sample(fleet, name, cpu=98.0 if name.startswith("db") else 1.0, reboot=float(name == "web03"))
    facts = fleet.fakes["gpu05"].facts
    fleet.fakes["gpu05"].facts = replace(facts, os="ubuntu", os_name="Ubuntu 24.04.1 LTS", kernel="6.8.0-45-generic")
    app = make_dashboard(fleet)
    async with app.run_test(size=(80, 24)) as pilot:
        await wait_for_start(app, pilot)
        await pilot.press("slash", *words, "enter")
        await until(pilot, lambda: sorted(table(app).names) == names)
        await until(pilot, lambda: shown in "".join(screen_text(app).splitlines()[4:9]))


def make_waiting_fleet(count):
    """Idle nodes, each of which answers with the next item of its queue."""

    async def list_uses(name):
        if isinstance(answer := await answers[name].get(), Exception):
            raise answer
        return answer

    (fleet := FakeFleet(count)).advance(3)
    fleet.list_uses, answers = list_uses, defaultdict(asyncio.Queue)
    for name in fleet.nodes:
        set_sample(fleet, name)
    return fleet, answers


@pytest.mark.parametrize("layout", ["table", "map", "board"])
async def test_a_search_says_which_nodes_it_waits_for(layout):
    fleet, answers = make_waiting_fleet(2)
    app = make_dashboard(fleet)
    async with app.run_test(size=(80, 24)) as pilot:
        await wait_for_start(app, pilot)
        app.fleet_screen.nodes.command_layout(layout)
        await pilot.press("slash", *"ann", "enter")
        await until(pilot, lambda: "asking 2 nodes who works there" in screen_text(app))
        answers["db01"].put_nowait([])
        await until(pilot, lambda: "asking gpu02 who works there" in screen_text(app))
        answers["gpu02"].put_nowait([])
        await until(pilot, lambda: 'no node matches "ann"' in screen_text(app))


@pytest.mark.parametrize("cause", ["search", "new job"])
async def test_a_free_node_is_asked_again_while_another_hangs(cause):
    fleet, answers = make_waiting_fleet(2)
    survey = UsageSurvey(StatusFeed(fleet, lambda message: None, lambda: fleet.now))

    def read_usage():
        survey.update(is_asked=cause == "search", is_shown=True)
        return str(survey.read(fleet.status("db01")))

    answers["db01"].put_nowait([])
    await until(None, lambda: read_usage() == "free")
    fleet.now += 6
    if cause == "new job":
        state_folder().mkdir(parents=True, exist_ok=True)
        (queue := state_folder() / "queue.db-wal").touch()
        os.utime(queue, (fleet.now - 1, fleet.now - 1))
    answers["db01"].put_nowait([NodeUse("ann", "process", "runs sleep")])
    await until(None, lambda: read_usage() == "ann")
    fleet.now += 121
    await asyncio.sleep(0.01)
    assert read_usage() == "ann" and survey.list_awaited() == ["gpu02"]
    answers["db01"].put_nowait(GridtuiError("no answer"))
    await until(None, lambda: read_usage() == "")
    await survey.close()


@pytest.mark.parametrize(("word", "layout"), [("who", "table"), ("kernel", "table"), ("free", "map")])
async def test_a_question_for_a_column_leaves_the_map(word, layout):
    app = make_dashboard()
    async with app.run_test(size=(80, 24)) as pilot:
        await wait_for_start(app, pilot)
        app.fleet_screen.nodes.command_layout("map")
        await pilot.press("slash", *word, "enter")
        await until(pilot, lambda: app.focused is app.fleet_screen.nodes.body)
        assert app.fleet_screen.nodes.layout == layout


async def test_a_scheduled_reboot_is_shown_and_its_node_is_not_free():
    (fleet := FakeFleet(1)).advance()
    measured_at = fleet.now - 20
    set_sample(fleet, "db01", {"reboot": Reboot(required=False, due_in=620), "taken": {"reboot": measured_at}})
    assert str(judge_usage(fleet.status("db01"), uses=[])) == ""

    app = make_dashboard(fleet)
    async with app.run_test(size=(80, 24)) as pilot:
        await wait_for_start(app, pilot)
        await pilot.press("slash", *"reboot", "enter")
        note = time.strftime("reboots at %H:%M", time.localtime(fleet.now + 600))
        await until(pilot, lambda: screen_text(app).count(note) == 2)  # in WHY and in the detail line
        assert f"{note}, in 10m" in screen_text(app)
