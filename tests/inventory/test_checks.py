"""URL and port checks in `gridtui_checks`, and checks that cannot run."""

import pytest

from gridtui import inventory
from gridtui.errors import InventoryError
from gridtui.inventory import report
from gridtui.model import CheckTarget


def write(tmp_path, checks, host="{}"):
    path = tmp_path / "inventory.yaml"
    path.write_text(f"all:\n  hosts:\n    wiki: {host}\n  vars:\n    gridtui_checks: {checks}\n")
    return path


def test_settings_and_templates(tmp_path):
    (tmp_path / "ca.pem").touch()
    checks = """{web: {url: "https://{{ inventory_hostname }}/", contains: Hi, status: [200, '401'], ca: ca.pem},
        db: {port: "{{ db_port }}", timeout: 3s, interval: 5m}}"""
    web, db = inventory.load([write(tmp_path, checks, "{db_port: 5432}")]).nodes["wiki"].checks
    assert web.target == CheckTarget("https://wiki/", 0, "Hi", (200, 401), str(tmp_path / "ca.pem"))
    assert (web.timeout, db.target, db.timeout, db.interval) == (10, CheckTarget(port=5432), 3, 300)


@pytest.mark.parametrize(
    ("check", "message"),
    [
        ("{contains: x}", "needs a command, a url or a port"),
        ("{url: 'http://a', port: 80}", "write the port into the URL"),
        ("{url: 'http://a', command: x}", "has both command and url"),
        ("{url: 'http://a', sudo: true}", "a url check has url, contains, status, ca, interval, timeout"),
        ("{port: 80, contains: x}", "unknown setting gridtui_checks.web.contains"),
        ("{port: 'db:5432'}", "the host is always the node"),
        ("{port: 65536}", "from 1 to 65535"),
        ("{port: true}", "from 1 to 65535"),
        ("{url: 'ada:secret@a'}", "begin it with http://"),
        ("{url: http://ada:x,secret@a/}", "with a comma in quotes"),
        ("{url: 'http://ada:x@secret/y#z@a/'}", "an @ after the host"),
        ("{url: 'http://ada:4711/secret@a/'}", "an @ after the host"),
        ("{url: null}", "begin it with http://"),
        ("{url: 'http://a/?secret b'}", "write a space as %20"),
        ("{url: 'http://ada:secret/x@a'}", "invalid host or port"),
        ("{url: 'http://'}", "invalid host or port"),
        ("{url: 'http://a..b'}", "invalid host or port"),
        ("{url: 'http://[::1'}", "invalid host or port"),
        ("{url: 'http://a', contains: yes}", "in quotes"),
        ("{url: 'http://a', status: 2xx}", "an HTTP status from 200 to 599"),
    ],
)
def test_an_invalid_check_is_explained_without_its_url(tmp_path, check, message):
    with pytest.raises(InventoryError) as caught:
        inventory.load([write(tmp_path, f"{{web: {check}}}")])
    text = str(caught.value).removeprefix(str(tmp_path))
    assert message in text
    assert "secret" not in text


@pytest.mark.parametrize(
    ("check", "host", "message"),
    [
        ("check_load", "{gridtui_ping_only: true}", "a command needs a login"),
        ("'https://ada:secret@wiki/'", "{}", "write `web: {url: URL}`"),
        ("{url: 'https://wiki/', ca: gone.pem}", "{}", "gone.pem does not exist"),
    ],
)
def test_a_check_that_cannot_run_is_an_error_that_leaves_its_node_usable(tmp_path, check, host, message):
    path = write(tmp_path, f"{{web: {check}}}", host)
    (error,), _ = inventory.validate([path])
    assert "inventory.yaml:5" in str(error)
    assert message in str(error)
    assert not inventory.load([path]).nodes["wiki"].problem


def test_a_ping_only_host_can_drop_the_commands_of_its_group(tmp_path):
    errors, _ = inventory.validate(
        [write(tmp_path, "{load: check_load}", "{gridtui_ping_only: true, gridtui_checks: {}}")]
    )
    assert not errors


@pytest.mark.parametrize(
    ("text", "masked"),
    [
        ("https://wiki/@ada/page", "https://wiki/@ada/page"),
        ("https://ada:s@cret@wiki/a", "https://*@wiki/a"),
        ("https://token@wiki/a?key=secret", "https://*@wiki/a?*"),
        ("https://ada:se/cret@wiki/", "https://*@wiki/"),
        ("https://ada:se?cret@wiki/", "https://*"),
        ("https://ada:secret@{{ inventory_hostname }}/?a={{ b }}&key=secret", "https://*@{{ inventory_hostname }}/?*"),
        ("curl -f HTTP://wiki?secret >/dev/null", "curl -f HTTP://wiki?* >/dev/null"),
    ],
)
def test_logins_and_queries_are_masked(tmp_path, text, masked):
    node = inventory.load([write(tmp_path, "{}", f"{{page: '{text}'}}")]).nodes["wiki"]
    assert report.public_vars(node)["page"] == masked.replace("*", report.MASK)


@pytest.mark.parametrize(
    ("key", "warning"),
    [
        ("check.web.cert_days", None),
        ("check.load.anything", None),
        ("check.wikki.time", "no node has a check of that name"),
        ("check.web.tiem", "that check reports cert_days and time"),
        ("check.db.cert_days", "that check reports time"),
    ],
)
def test_a_threshold_without_its_check_is_named(tmp_path, key, warning):
    checks = "{web: {url: 'https://wiki/'}, db: {port: 1}, load: check_load}"
    loaded = inventory.load([write(tmp_path, checks, f"{{gridtui_thresholds: {{{key}: {{warn: 2}}}}}}")])
    assert [text.rpartition(": ")[2] for text in loaded.warnings] == ([warning] if warning else [])
