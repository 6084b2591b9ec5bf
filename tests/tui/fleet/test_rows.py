"""Table rows: states, column layout, unknown values and hostile text."""

from __future__ import annotations

import re
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gridtui.errors import SettingsError
from gridtui.model import Layer, Node, PingMethod, Reach, Reason, RoundTrips, Sample, State, Status, Verdict
from gridtui.tui.fleet import rounding, rows
from gridtui.tui.fleet.columns import COLUMNS, GUTTER, arrange_columns, validate_columns
from gridtui.tui.fleet.order import GroupHeader, total_nodes
from gridtui.tui.fleet.reasons import fit_causes, format_cause, list_causes
from gridtui.tui.kit.slices import run_now
from gridtui.tui.kit.states import display_state
from gridtui.tui.kit.text import strip_address, width

NOW = 1_790_000_000.0


def status(**changes: object) -> Status:
    """A healthy node."""
    base = Status(
        Node("web01", "198.18.0.1", labels={"site": "oslo"}),
        Reach(NOW),
        RoundTrips(PingMethod.ICMP, 100, 100, 0.0012, 0.001, 0.0011, 0.002, 0.0001),
        Verdict("web01", State.OK, NOW - 60),
        Sample("web01", NOW, metrics={"cpu": 45.0, "mem": 20.0, "load": 0.5, "disk": 60.0}),
    )
    return replace(base, **changes)  # type: ignore[arg-type]


def row(of: Status, cells: int = 100) -> str:
    return "".join(part for part, _ in rows.node_row(of, arrange_columns(cells, 8), [0.001] * 20, NOW, 2.0))


def down(layer: Layer = Layer.TCP, **changes: object) -> Status:
    verdict = Verdict("web01", State.CRITICAL, NOW - 900, layer, (Reason("reach", State.CRITICAL, "tcp", NOW - 180),))
    return status(
        reach=Reach(NOW, layer, "connection refused"),
        verdict=replace(verdict, **changes),  # type: ignore[arg-type]
    )


@pytest.mark.parametrize(
    ("of", "word"),
    [
        (status(), "● up"),
        (down(), "✖ down: tcp"),
        (down(Layer.LOGIN), "✖ down: login"),
        (down(blamed="gw1"), "↳ behind gw1"),
        (down(maintenance=True), "‖ off: tcp"),
        (status(reach=Reach(NOW, Layer.ICMP, "no answer")), "▲ failing: icmp"),
        (status(verdict=Verdict("web01", State.CRITICAL, NOW, Layer.TCP)), "▲ returning"),
        (status(reach=Reach(NOW, pending=True), verdict=Verdict("web01", State.UNKNOWN, NOW)), "○ pending"),
        (status(verdict=Verdict("web01", State.WARNING, NOW)), "▲ warning"),
        (status(verdict=Verdict("web01", State.CRITICAL, NOW)), "◆ critical"),
        (status(verdict=Verdict("web01", State.UNKNOWN, NOW)), "? unknown"),
        (status(verdict=Verdict("web01", State.WARNING, NOW, flapping=True)), "▲ flapping"),
        (status(verdict=Verdict("web01", State.WARNING, NOW, maintenance=True)), "‖ maintenance"),
    ],
)
def test_states_are_shape_and_word(of: Status, word: str) -> None:
    seen = display_state(of)
    assert f"{seen.glyph} {seen.label}" == word


def test_a_down_node_shows_layer_reason_and_duration_at_80_cells() -> None:
    line = row(down(), 80)
    assert "✖ down: tcp" in line
    assert re.search(" 3m +connection refused ", line)


def test_the_cause_comes_before_the_address() -> None:
    error = "root@198.18.0.1:2222: connection refused"
    line = row(replace(down(), reach=Reach(NOW, Layer.TCP, error)), 80)
    assert re.search(" 3m +connection refused ", line)
    assert strip_address(f"down at tcp: {error}") == "down at tcp: connection refused"


@pytest.mark.parametrize("cells", [79, 119, 139])
@pytest.mark.parametrize("longest", [4, 12, 60])
@pytest.mark.parametrize(
    ("reason", "words"),
    [
        ("/var/lib/postgresql is 96.3 % full", "postgresql.* 96.3 % full"),
        ("GPU 0 (NVIDIA L40S) is at 93 °C", "GPU 0.* 93 °C"),
        ("1 failed unit: backup.service", "1 failed unit: backup"),
        ("down at tcp: root@a:22: connection refused; is sshd running?", "  connection refused  "),
        ("ALARM: the host key of [a]:2 has CHANGED: received ED25519 SHA256:x", "ALARM: host key( has)? CHANGED"),
    ],
)
def test_why_is_readable(cells: int, longest: int, reason: str, words: str) -> None:
    ill = status(verdict=Verdict("web01", State.WARNING, NOW, reasons=(Reason("x", State.WARNING, reason, NOW),)))
    line = "".join(part for part, _ in rows.node_row(ill, arrange_columns(cells, longest), [], NOW, 2.0))
    assert re.search(words, line)


@pytest.mark.parametrize("only", [(), ("name", "cpu"), ("name", "state")])
def test_a_long_error_takes_the_place_of_the_values(only: tuple[str, ...]) -> None:
    error = "the ED25519 host key SHA256:abc of [a]:2 is not in known_hosts; compare it"
    unknown = replace(down(), reach=Reach(NOW, Layer.LOGIN, error))
    parts = rows.node_row(unknown, arrange_columns(79, 12, only=only), [], NOW, 2.0)
    assert "host key is not in known_hosts " in "".join(part for part, _ in parts)
    assert dict(rows.node_cells(unknown))["why"] == error


def test_labels_yield_to_why() -> None:
    for cells in range(79, 300):
        widths = {column.name: each for column, each in arrange_columns(cells, 12).columns}
        assert widths["why"] >= (46 if "labels" in widths else 26)


def test_the_sort_column_is_shown() -> None:
    assert {"why", "uptime"} <= {column.name for column, _ in arrange_columns(79, 12, sort="uptime").columns}


def test_a_steady_node_shows_no_noise() -> None:
    assert " 0%" not in row(status(), 240)
    assert [rounding.round_trip(value) for value in (0.0003, 0.0214, 0.9999, None)] == ["<1 ms", "21 ms", "1.0 s", "·"]
    assert [rounding.traffic(value) for value in (12, 5600, 1.3e6, 4e7, None)] == ["<1k", "6k", "1.2M", "38M", "·"]


@pytest.mark.parametrize(("cpu", "role"), [(30.0, "flow2"), (95.0, "flow5")])
def test_a_busy_node_is_not_red(cpu: float, role: str) -> None:
    busy = status(sample=Sample("web01", NOW, metrics={"cpu": cpu}))
    assert [role for part, role in rows.node_row(busy, arrange_columns(139, 12), [], NOW, 2.0) if "━" in part] == [role]


def test_unknown_is_never_zero() -> None:
    bare = status(sample=Sample("web01", NOW, metrics={}), trips=RoundTrips(PingMethod.ICMP))
    assert "0" not in row(bare).replace("web01", "")


def test_an_unreachable_node_shows_no_values() -> None:
    line = row(down(), 160)
    assert "45%" not in line
    assert "60%" not in line


def test_stale_values_are_faint() -> None:
    old = status(sample=Sample("web01", NOW - 60, metrics={"cpu": 45.0}))
    parts = rows.node_row(old, arrange_columns(100, 8), [], NOW, 2.0)
    assert next(role for part, role in parts if "45%" in part) == "faint"


def test_a_rule_colours_its_value() -> None:
    reasons = (Reason("disk", State.WARNING, "/ is 90 % full", NOW), Reason("load", State.CRITICAL, "", NOW, soft=True))
    ill = status(verdict=Verdict("web01", State.WARNING, NOW, reasons=reasons))
    parts = rows.node_row(ill, arrange_columns(100, 8, only=("disk", "load")), [], NOW, 2.0)
    assert next(role for part, role in parts if "60%" in part) == "warning"
    assert next(role for part, role in parts if "0.5" in part) == "text"  # soft: seen, not counted


@pytest.mark.parametrize("name", ["[red]x[/]", "\x1b]0;owned\x07", "東京" * 20, "a\nb", "\u202edoog"])
def test_hostile_names_take_their_cells_and_no_more(name: str) -> None:
    hostile = status(node=Node(name, "198.18.0.1", labels={name: name}))
    line = row(hostile, 300)
    assert width(line) == 300 - GUTTER
    assert not any(char in line for char in "\x1b\x07\n\u202e")
    if name.startswith("[red]"):
        assert "[red]x[/]" in line


def together(*statuses: Status) -> GroupHeader:
    known = dict(zip("ab", statuses, strict=True))
    return run_now(total_nodes("ab", known.__getitem__))


@given(st.integers(1, 400), st.integers(1, 60), st.booleans())
def test_every_row_fills_its_line(cells: int, longest: int, silent: bool) -> None:
    layout = arrange_columns(cells, longest)
    of = down() if silent else status()
    wanted = max(0, cells - GUTTER)
    for parts in (
        rows.node_row(of, layout, [0.001, float("nan"), float("inf")], NOW, 2.0),
        rows.header_row(layout, "cpu", True),
        rows.group_row(together(of, status()), layout),
    ):
        assert sum(width(part) for part, _ in parts) == wanted


@pytest.mark.parametrize(
    ("cells", "names"),
    [
        (20, {"state", "name"}),
        (40, {"state", "name", "rtt"}),
        (80, {"state", "name", "age", "rtt", "cpu", "mem", "why"}),
    ],
)
def test_the_important_columns_remain(cells: int, names: set[str]) -> None:
    shown = {column.name for column, _ in arrange_columns(cells, 8).columns}
    assert names <= shown


def test_a_column_entry_defines_cell_sort_key_and_group_total() -> None:
    for column in COLUMNS:
        if column.total is not None and column.name not in ("rtt", "loss"):
            one, two = (status(sample=Sample("n", NOW, metrics={column.total.metric: value})) for value in (20.0, 40.0))
            layout = arrange_columns(40, 8, only=("name", column.name))
            header = "".join(part for part, _ in rows.group_row(together(one, two), layout))
            assert column.total.form(60.0 if column.total.summed else 30.0) in header
            assert column.total.form(20.0) in "".join(part for part, _ in rows.node_row(one, layout, [], NOW, 2.0))
            assert column.key is not None and column.key(two) == 40.0


def test_all_columns_fit_a_wide_terminal() -> None:
    names = [column.name for column in COLUMNS]
    assert [column.name for column, _ in arrange_columns(300, 12, only=names).columns] == names


@pytest.mark.parametrize(
    ("column", "history", "cell"),
    [
        ("cpu~", {"cpu": [0.0, 50.0, 100.0]}, "▁▄▇"),
        ("cpu~", {"cpu": [0.0, float("nan"), 250.0]}, "▁ ▇"),
        ("mem~", {}, ""),
        ("mem~", {"mem": [42.0, 44.0, 42.0]}, "▃▃▃"),  # one step is noise
        ("net~", {"net.rx": [0.0, 50_000.0], "net.tx": [0.0, 50_000.0]}, "▁▇"),
        ("net~", {"net.rx": [0.0, 10.0], "net.tx": [0.0, 20.0]}, "▁▁"),  # tiny values do not fill the scale
    ],
)
def test_a_sparkline_in_a_cell(column: str, history: dict[str, list[float]], cell: str) -> None:
    layout = arrange_columns(40, 8, only=(column,))
    parts = rows.node_row(status(), layout, [], NOW, 2.0, None, lambda metric: history.get(metric, ()))
    words = "".join(words for words, _ in parts)
    assert words.strip() == cell and width(words) == 40 - GUTTER


def test_sparklines_appear_in_wide_terminals() -> None:
    for cells, names in [(130, set()), (160, {"cpu~"}), (240, {"cpu~", "net~"})]:
        shown = {column.name for column, _ in arrange_columns(cells, 12, frozenset({"gpu", "posture"})).columns}
        assert names <= shown and (names or not any(name.endswith("~") for name in shown))


def test_chosen_columns() -> None:
    layout = arrange_columns(100, 12, only=("name", "cpu"))
    assert [column.name for column, _ in layout.columns] == ["name", "cpu"]


def test_the_column_under_the_mouse() -> None:
    layout = arrange_columns(100, 8)
    found = [layout.at(x) for x in range(100)]
    assert found[0] is None
    assert [column.name for column in dict.fromkeys(filter(None, found))] == [c.name for c, _ in layout.columns]


@pytest.mark.parametrize(
    ("name", "words"),
    [
        ("nmae", "dashboard.columns: unknown column `nmae`; did you mean `name`?"),
        ("zzz", "dashboard.columns: unknown column `zzz`; use one of name, state, age,"),
    ],
)
def test_unknown_column(name: str, words: str) -> None:
    assert validate_columns(("name", "rtt")) == ("name", "rtt")
    with pytest.raises(SettingsError, match=re.escape(words)):
        validate_columns(("state", name))


def test_a_problem_that_is_not_measured_never_looks_repaired() -> None:
    cause = format_cause("not measured now (was: web.service is down since an upgrade)")
    assert fit_causes([cause], 30).startswith("not measured now, was: web")


def test_a_recovering_node_shows_its_cause_first() -> None:
    cause = format_cause("back to 2.7, 4 of 5 times in a row (was: load 3.1 per CPU)")
    assert cause == "was: load 3.1 per CPU (back to 2.7, 4 of 5 times in a row)"
    assert fit_causes([cause], 30) == "was: load 3.1 per CPU"


def test_an_acknowledged_problem_does_not_hide_a_new_one():
    reasons = (Reason("mem", State.CRITICAL, "known", NOW), Reason("temp", State.WARNING, "new", NOW))
    node = status(verdict=Verdict("web01", State.CRITICAL, NOW, reasons=reasons, acknowledged=frozenset({"mem"})))
    assert list_causes(node, display_state(node)) == ["new", "known"]
