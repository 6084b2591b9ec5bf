"""Reports as text, JSON and for Prometheus; for Nagios see test_nagios."""

from __future__ import annotations

import json
import math
import subprocess
import sys
import unicodedata
from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from prometheus_client.parser import text_string_to_metric_families

from gridtui.cli.formats import FORMATS, render
from gridtui.cli.formats.prometheus import metric_name
from gridtui.errors import HostKeyChanged, LoginError, SshError
from gridtui.model import Layer, Reach, Reason, State, Verdict
from gridtui.model.metrics import METRICS
from gridtui.monitor.health import CheckReport, NodeReport
from gridtui.monitor.reboots import Reboot
from gridtui.ssh.errors import HostKeyMissing

NOW = 1_800_000_000.0


def up(name: str, **options: Any) -> NodeReport:
    return NodeReport(Verdict(name, State.OK, NOW - 9000), Reach(NOW), {"rtt": 0.0012, "disk": 50.0}, **options)


def down(name: str, error: str = "connection refused", age: float = 190, **options: Any) -> NodeReport:
    reason = Reason("reach", State.CRITICAL, f"down: {error}", NOW - age)
    verdict = Verdict(name, State.CRITICAL, NOW - 180, Layer.TCP, (reason,), **options)
    return NodeReport(verdict, Reach(NOW, Layer.TCP, error), changed=True)


def full(name: str, state: State = State.WARNING, **options: Any) -> NodeReport:
    reason = Reason("disk", state, "/ is 91 % full", NOW - 7500, 91.0, object="/")
    return NodeReport(Verdict(name, state, NOW - 60, None, (reason,), **options), Reach(NOW), {"disk": 91.0})


def unknown(name: str) -> NodeReport:
    return NodeReport(Verdict(name, State.UNKNOWN, NOW), Reach(NOW, pending=True))


def report(*nodes: NodeReport) -> CheckReport:
    return CheckReport(NOW, 1.234, nodes)


def braces(names: Iterable[str]) -> str:
    return "{" + " ".join(names) + "}"


@pytest.mark.parametrize(
    ("nodes", "state"),
    [
        ([], State.UNKNOWN),
        ([up("a")], State.OK),
        ([up("a"), full("b")], State.WARNING),
        ([up("a"), unknown("b")], State.UNKNOWN),
        ([full("a"), unknown("b")], State.WARNING),
        ([full("a"), unknown("b"), down("c")], State.CRITICAL),
        ([up("a"), down("b", maintenance=True)], State.OK),
        ([down("gw"), down("b", blamed="gw")], State.CRITICAL),
        ([full("a"), down("b", blamed="gw")], State.WARNING),
    ],
)
def test_the_state_of_all(nodes: list[NodeReport], state: State) -> None:
    assert report(*nodes).state is state


def test_counts_put_each_node_into_one_place() -> None:
    nodes = [up("a"), full("b"), full("c", State.CRITICAL), down("d"), down("e", blamed="d"), unknown("f")]
    nodes += [down("g", maintenance=True), replace(up("h"), verdict=replace(up("h").verdict, maintenance=True))]
    counts = report(*nodes).counts
    assert counts == {
        "total": 8, "up": 4, "ok": 2, "warning": 1, "critical": 1, "down": 1, "unknown": 1, "blamed": 1,
        "maintenance": 1, "silenced": 0, "acknowledged": 0, "asleep": 0, "rebooting": 0,
    }  # fmt: skip


@pytest.mark.parametrize(
    ("nodes", "text"),
    [
        ([], "UNKNOWN: no node was selected (1.2 s)\n"),
        ([up("a")], "OK: 1 node up (1.2 s)\n"),
        ([up("a"), up("b")], "OK: 2 nodes up (1.2 s)\n"),
        (
            [full("b"), up("a"), down("node2")],
            "CRITICAL: 1 of 3 nodes down, 1 warning (1.2 s)\n"
            "CRITICAL  node2  down: connection refused, for 3 min\n"
            "WARNING   b      / is 91 % full, for 2 h 5 min\n",
        ),
        (
            [full("a", State.CRITICAL), up("b"), unknown("c"), full("d", maintenance=True)],
            "CRITICAL: 1 of 4 nodes critical, 1 unknown, 1 in maintenance (1.2 s)\n"
            "CRITICAL     a  / is 91 % full, for 2 h 5 min\n"
            "UNKNOWN      c  not checked in time\n"
            "maintenance  d  / is 91 % full, for 2 h 5 min\n",
        ),
        (
            [down("gw"), down("a", blamed="gw"), down("b", blamed="gw")],
            "CRITICAL: 1 of 3 nodes down, 2 behind an unreachable parent (1.2 s)\n"
            "CRITICAL  gw     down: connection refused, for 3 min\n"
            "blamed    {a b}  behind gw, which is down; down: connection refused, for 3 min\n",
        ),
        (
            [down("a", "10.0.0.1 refused"), down("b", "10.0.0.2 refused"), down("c", "timed out")],
            "CRITICAL: 3 of 3 nodes down (1.2 s)\n"
            "CRITICAL  {a b}  down: 10.0.0.1 refused, for 3 min (and similar)\n"
            "CRITICAL  c      down: timed out, for 3 min\n",
        ),
        (
            [down("a", age=2), down("b")],
            "CRITICAL: 2 of 2 nodes down (1.2 s)\nCRITICAL  {a b}  down: connection refused, for up to 3 min\n",
        ),
        ([up("a"), down("b", maintenance=True)], "OK: 1 of 2 nodes up, 1 in maintenance (1.2 s)\n"
         "maintenance  b  down: connection refused, for 3 min\n"),
    ],
)  # fmt: skip
def test_text(nodes: list[NodeReport], text: str) -> None:
    def fold(names: Iterable[str]) -> str:
        listed = list(names)
        return braces(listed) if len(listed) > 1 else listed[0]

    assert render("text", report(*nodes), fold=fold) == text


def test_a_soft_reason_is_shown_without_an_alert() -> None:
    soft = Verdict("a", State.OK, NOW, None, (Reason("reach", State.CRITICAL, "connection refused", NOW, soft=True),))
    assert render("text", report(NodeReport(soft))) == (
        "OK: 1 node up (1.2 s)\nOK  a  connection refused (unconfirmed)\n"
    )
    assert render("text", report(NodeReport(soft)), quiet=True) == ""


def test_quiet_and_changed_are_for_cron() -> None:
    assert render("text", report(up("a")), quiet=True) == ""
    assert render("text", report(full("a")), quiet=True).startswith("WARNING")
    assert render("text", report(full("a")), changed=True) == ""
    assert render("text", report(full("a"), down("b"), up("c", changed=True)), changed=True) == (
        "CRITICAL: 1 of 3 nodes down, 1 warning (1.2 s)\n"
        "CRITICAL  b  down: connection refused, for 3 min\n"
        "OK        c  resolved\n"
    )


def test_colour_is_the_callers() -> None:
    text = render("text", report(down("a"), full("b")), paint=lambda word, colour: f"<{colour}>{word}</>")
    assert text.splitlines()[0].startswith("<red>CRITICAL</>: ")
    assert text.splitlines()[2].startswith("<yellow>WARNING</>   b")


def test_json() -> None:
    document = json.loads(render("json", report(up("a"), down("b", blamed="gw"), full("c"), unknown("d"))))
    assert (document["schema"], document["state"], document["time"]) == (1, "WARNING", NOW)
    assert [(n["name"], n["state"], n["layer"], n["since"], n["up"]) for n in document["nodes"]] == [
        ("a", "OK", None, NOW - 9000, True),
        ("b", "CRITICAL", "tcp", NOW - 180, False),
        ("c", "WARNING", None, NOW - 60, True),
        ("d", "UNKNOWN", None, NOW, None),
    ]
    assert (
        document["nodes"][1]["blamed"] == document["nodes"][1]["caused_by"] == "gw"
        and not document["nodes"][1]["alert"]
    )
    assert document["nodes"][2]["reasons"] == [
        {
            "rule": "disk",
            "object": "/",
            "state": "WARNING",
            "text": "/ is 91 % full",
            "since": NOW - 7500,
            "value": 91.0,
            "soft": False,
        }
    ]
    assert document["nodes"][0]["metrics"] == {"rtt": 0.0012, "disk": 50.0}


def test_json_has_no_nan() -> None:
    node = replace(full("a"), metrics={"disk": math.nan, "load": math.inf, "mem": 1.0})
    node = replace(node, verdict=replace(node.verdict, reasons=(Reason("disk", State.WARNING, "", NOW, math.nan),)))
    document = json.loads(render("json", report(node)), parse_constant=lambda word: pytest.fail(word))
    assert document["nodes"][0]["metrics"] == {"mem": 1.0}


Samples = dict[tuple[str, tuple[tuple[str, str], ...]], float]


def scraped(text: str) -> Samples:
    """Parse with prometheus_client, and also check for duplicates and split families, which it accepts."""
    samples: Samples = {}
    seen: set[str] = set()
    for family in text_string_to_metric_families(text):
        assert family.name not in seen and family.type == "gauge" and family.documentation
        seen.add(family.name)
        for sample in family.samples:
            assert sample.timestamp is None and sample.name == family.name
            key = (sample.name, tuple(sorted(sample.labels.items())))
            assert key not in samples
            samples[key] = sample.value
    return samples


def test_prometheus() -> None:
    node = replace(full("b"), metrics=dict.fromkeys(METRICS, 50.0))
    samples = scraped(render("prometheus", report(up("a"), node, down("c"), unknown("d"))))
    of = {name: value for (name, labels), value in samples.items() if labels in ((), (("node", "b"),))}
    assert of["gridtui_check_time_seconds"] == NOW and of["gridtui_check_duration_seconds"] == 1.234
    assert of["gridtui_up"] == 1 and of["gridtui_state"] == 1 and of["gridtui_check_state"] == 2
    assert of["gridtui_rtt_seconds"] == 50 and of["gridtui_loss_ratio"] == 0.5 and of["gridtui_disk_ratio"] == 0.5
    assert of["gridtui_mem_free_bytes"] == 50 and of["gridtui_temp_celsius"] == 50 and of["gridtui_load"] == 50
    assert of["gridtui_net_rx_bytes_per_second"] == 50 and of["gridtui_gpu_power_watts"] == 50
    assert samples["gridtui_up", (("node", "c"),)] == 0
    assert ("gridtui_up", (("node", "d"),)) not in samples
    assert samples["gridtui_layer_failed", (("layer", "tcp"), ("node", "c"))] == 1
    assert samples["gridtui_nodes", (("kind", "down"),)] == 1


def test_every_metric_has_a_family_of_its_own() -> None:
    names = [metric_name(metric) for metric in METRICS.values()]
    assert len(set(names)) == len(names)
    # Endings that mean something else to Prometheus.
    assert [name for name in names if name.endswith(("_count", "_sum", "_bucket", "_total", "_info"))] == []


@pytest.mark.slow
@given(
    st.lists(
        st.text(max_size=12) | st.sampled_from(['a"b', "a\\", "a\nb", "a\\n", "}", "#", "# TYPE x", "\ud800", "\r"])
    ),
    st.floats(),
)
def test_prometheus_with_hostile_names(names: list[str], value: float) -> None:
    nodes = [replace(full(name), metrics={"load": value, "disk": value}) for name in names]
    text = render("prometheus", report(*nodes))
    text.encode()
    samples = scraped(text)
    wanted = {name.encode("utf-8", "replace").decode() for name in names}
    assert {dict(labels)["node"] for (name, labels) in samples if name == "gridtui_state"} == wanted
    loads = [number for (name, _), number in samples.items() if name == "gridtui_load"]
    assert loads == ([value] * len(wanted) if math.isfinite(value) else [])


@pytest.mark.slow
@given(st.lists(st.text(max_size=12), max_size=5), st.text(max_size=40))
def test_text_is_as_many_lines_as_problems(names: list[str], error: str) -> None:
    text = render("text", report(*(down(name, error) for name in names)))
    assert all(char == "\n" or char.isprintable() or unicodedata.category(char) == "Zs" for char in text)
    assert text.count("\n") <= 1 + len(names)


def refused(name: str, error: SshError) -> NodeReport:
    return replace(down(name, str(error)), setup_error=error)


def no_key(name: str) -> SshError:
    error = HostKeyMissing(
        f"the ED25519 host key SHA256:{name}+x/ of 127.0.0.{len(name)} is not in known_hosts",
        hint=f"add it with `ssh-keyscan {name} >> known_hosts`, or set ssh.host_keys to accept-new",
    )
    error.can_accept = True
    return error


def changed_key(name: str) -> SshError:
    return HostKeyChanged(f"ALARM: {name}", hint=f"find out why first; only then `ssh-keygen -R {name}`")


NO_LOGIN = LoginError("permission denied", hint="put a key there")


@pytest.mark.parametrize(
    ("errors", "accept", "lines"),
    [
        ({"a": NO_LOGIN}, "", ["fix for a: put a key there"]),
        ({"a": NO_LOGIN, "b": NO_LOGIN}, "", ["fix for a,b: put a key there"]),
        ({"a": LoginError("no")}, "", []),
        (
            {"a": no_key("a"), "bb": no_key("bb")},
            "gridtui check",
            ["fix for a,bb: if you trust this network, accept these host keys with `gridtui check`"],
        ),
        (
            {"a": no_key("a"), "bb": no_key("bb"), "c": NO_LOGIN},
            "",  # accepting them did not help
            [
                "fix for a,bb: add it with `ssh-keyscan a >> known_hosts; ssh-keyscan bb >> known_hosts`, "
                "or set ssh.host_keys to accept-new",
                "fix for c: put a key there",
            ],
        ),
        (
            {"a": changed_key("a"), "b": changed_key("b")},
            "gridtui check",
            ["fix for a,b: find out why first; only then `ssh-keygen -R a; ssh-keygen -R b`"],
        ),
    ],
)
@pytest.mark.parametrize("form", ["text", "nagios"])
def test_nodes_with_the_same_fix_share_one_line(
    errors: dict[str, SshError], accept: str, lines: list[str], form: str
) -> None:
    text = render(form, report(*(refused(name, error) for name, error in errors.items())), accept=accept)
    assert [line.partition(" | ")[0] for line in text.splitlines() if line.startswith("fix")] == lines
    for error in errors.values():
        assert not error.hint or text.count(error.hint) <= 1


def test_nodes_without_a_known_host_key_share_one_line() -> None:
    nodes = [refused(name, no_key(name)) for name in ("a", "bb", "ccc")]
    assert render("text", report(*nodes)).splitlines()[1].split()[:2] == ["CRITICAL", "a,bb,ccc"]
    assert "\nCRITICAL a,bb,ccc: " in render("nagios", report(*nodes))


def test_a_worsening_rule_is_reported_once() -> None:
    worse = Reason("disk", State.CRITICAL, "/ is 91 % full", NOW, 91.0, soft=True, object="/")
    node = full("a")
    node = replace(node, verdict=replace(node.verdict, reasons=(*node.verdict.reasons, worse)))
    for form in ("text", "nagios", "json"):
        assert render(form, report(node)).count("/ is 91 % full") == 1


@pytest.mark.parametrize(
    ("boots", "later_boots", "ending"),
    [
        (1, [], "power loss); see `gridtui logs --boot -1`"),
        (1, [None], "; it has booted again since; see `gridtui logs --boot -2`"),
        (2, [1, 2], "; it has booted again since; see `gridtui logs --boot -4` to `--boot -5`"),
    ],
)
def test_the_log_of_a_crash_is_found_after_later_boots(boots, later_boots, ending):
    earlier = Reboot("a", "earlier", NOW - 900, NOW - 890, clean=True)
    crash = Reboot("a", "crash", NOW - 600, NOW - 590, clean=False, boots=boots)
    planned = [Reboot("a", f"planned{count}", NOW - 60, NOW - 50, clean=True, boots=count) for count in later_boots]
    node = up("a", parts={"reboots": (earlier, crash, *planned)})
    assert ending in render("text", replace(report(node), reboots=(crash,)))


def test_a_login_that_is_refused_for_a_reboot_does_not_make_a_warning_look_like_an_outage():
    refused = down("a", acknowledged=frozenset({"reach"}), rebooting=frozenset({"reach"}))
    reasons = (*refused.verdict.reasons, *full("a").verdict.reasons)
    node = replace(refused, verdict=replace(refused.verdict, reasons=reasons))
    headline, row = render("text", report(node)).splitlines()
    assert headline.startswith("WARNING: 1 of 1 node warning")
    assert row.startswith("WARNING  a")
    assert "\nWARNING a: " in render("nagios", report(node))


def test_an_unknown_format() -> None:
    with pytest.raises(ValueError, match="unknown format 'yaml'"):
        render("yaml", report())
    assert all(render(name, report(up("a"))) for name in FORMATS)


@pytest.mark.slow
def test_nothing_heavy_is_loaded() -> None:
    program = "import sys, gridtui.cli.formats, gridtui._base.store; print(*sys.modules)"
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True, cwd=Path.cwd())
    loaded = {name.partition(".")[0] for name in done.stdout.split()}
    assert not loaded & {
        "rich",
        "click",
        "textual",
        "asyncssh",
        "asyncio",
        "yaml",
        "icmplib",
        "prometheus_client",
        "ssl",
    }
