"""Pauses of logins whose home hangs. tests/lab/test_nfs.py has the real server."""

import asyncio
from contextlib import suppress
from types import SimpleNamespace

import pytest

from gridtui.errors import LoginTimeout
from gridtui.ssh import homes


@pytest.fixture
def site(tmp_path, monkeypatch):
    async def is_silent(address):
        return site.is_silent

    site = SimpleNamespace(now=1.8e9, is_silent=True)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.setattr(homes, "ASK_AFTER", 0)
    monkeypatch.setattr(homes, "_is_silent", is_silent)
    monkeypatch.setattr(homes, "time", SimpleNamespace(**vars(homes.time) | {"time": lambda: site.now}))
    return site


async def log_in(hangs, source="nas:/home"):
    """Return whether a new process, as from cron, tries the login."""
    known = homes.NetworkHomes()
    is_tried = False
    with suppress(LoginTimeout):
        await known.check_pause("a@n1")
        async with known.explain("a@n1", may_ask=True):
            is_tried = True
            await asyncio.sleep(0.005)
            if hangs:
                raise LoginTimeout("timed out")
        known.note("a@n1", source, "192.0.2.9" if source else "")
    await known.close()
    return is_tried


@pytest.mark.parametrize(
    ("source", "is_silent", "minutes"),
    [
        ("nas:/home", True, [0, 5, 15, 35]),
        ("nas:/home", False, [0, 1, 2, 3, 4, 9, 19, 39]),
        ("", True, list(range(40))),
    ],
)
async def test_hanging_logins_become_rare(site, source, is_silent, minutes):
    await log_in(hangs=False, source=source)
    site.is_silent = is_silent
    tried = []
    for minute in range(40):
        tried += [minute] * await log_in(hangs=True)
        site.now += 60
    assert tried == minutes


async def test_the_pause_ends_when_the_server_answers(site):
    assert [await log_in(hangs) for hangs in (False, True, True)] == [True, True, False]
    site.is_silent = False
    assert await log_in(hangs=False)
    site.is_silent = True
    assert await log_in(hangs=False), "the hang is forgotten"


@pytest.mark.parametrize("address", ["", "nas", "127.0.0.1", "::1", "169.254.0.1", "0.0.0.0", "224.0.0.1"])
async def test_a_node_cannot_direct_the_question_to_a_local_address(address, monkeypatch):
    monkeypatch.delattr(asyncio, "open_connection")
    assert not await homes._is_silent(address)
