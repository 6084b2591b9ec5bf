"""A message that is longer than its service allows.

Apprise's real plugins cut it; only their last step, sending, is replaced.
"""

import html
import re

import pytest

from gridtui.model import Reason, State, Verdict
from gridtui.monitor.notify.services import load_plugin

from .test_outbox import NAMES, NOON, Site, down

SERVICES = {
    "SMS": f"twilio://AC{'a' * 32}:{'b' * 32}@15551230001/15551230002",
    "a limit that includes the title": f"discord://{'1' * 24}/{'t' * 64}",
    "HTML": "tgram://123456789:abcdefg_hijklmnop/100",
    "two lines": "kodi://127.0.0.1:1",
    "1,024 characters": f"pover://{'u' * 30}@{'a' * 30}",
}


def failed_unit(name):
    reason = Reason("units.failed", State.WARNING, f"<{name}> has failed, {'a & b ' * 20}", NOON, object=name)
    return Verdict(name, State.WARNING, NOON, reasons=(reason,))


def deliver(tmp_path, monkeypatch, url, verdicts):
    """Return the texts that would go to the service."""
    site = Site(tmp_path, url)
    bodies = []
    plugin = load_plugin(site.outbox.services[0])
    monkeypatch.setattr(plugin, "send", lambda body, **_: bodies.append(body) or True)
    site.observe(*verdicts)
    assert site.outbox.deliver() == []
    return [html.unescape(body).replace("\xa0", " ") for body in bodies]


@pytest.mark.parametrize("warnings", [35, 100])
@pytest.mark.parametrize("service", SERVICES)
def test_the_worst_problems_and_a_count_arrive(tmp_path, monkeypatch, service, warnings):
    verdicts = [*map(failed_unit, NAMES[:warnings]), down("n400")]
    (body,) = deliver(tmp_path, monkeypatch, SERVICES[service], verdicts)
    assert body.startswith("CRITICAL n400 is down: connection refused")
    left_out = re.search(r"and (\d+) more; gridtui message 1$", body)
    assert left_out
    assert body.count("WARNING") + int(left_out[1]) == warnings


def test_a_single_line_that_is_too_long_shows_that_it_was_cut(tmp_path, monkeypatch):
    (body,) = deliver(tmp_path, monkeypatch, SERVICES["SMS"], [down("n001", "down: " + "x" * 300), failed_unit("n002")])
    assert re.fullmatch(r"CRITICAL n001 is down: x+\.\.\.\nand 1 more; gridtui message 1", body)
    assert len(body) == 160


def test_a_url_may_ask_for_several_parts_instead(tmp_path, monkeypatch):
    bodies = deliver(tmp_path, monkeypatch, SERVICES["SMS"] + "?overflow=split", map(failed_unit, NAMES[:5]))
    assert "".join(bodies).count("WARNING") == 5
