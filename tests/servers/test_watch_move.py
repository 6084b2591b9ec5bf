"""The real program, after its inventory has moved."""

import pytest

from tests.waiting import until

from .test_watch import site  # noqa: F401

pytestmark = [pytest.mark.slow, pytest.mark.timeout(240)]


def test_watch_and_cron_continue_at_the_default_place(site):  # noqa: F811
    site.start_nodes(2)
    program = site.program
    default = site.settings.with_name("inventory.yaml")
    program.run("check")
    recording = program.run("history", "about", "--json").json["file"]
    running = site.watch()
    site.inventory.rename(default)
    until(lambda: b"has moved to" in running.so_far(), timeout=60)
    assert "moved" not in site.ask("--changed").stderr
    assert f"fix: use -i {default}" in program.run("exec", "--", "true").stderr
    del program.env["GRIDTUI_INVENTORY"]
    site.ask()
    assert program.run("history", "about", "--json").json["file"] == recording
