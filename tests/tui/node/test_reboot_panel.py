"""The node screen's panel for a due reboot."""

import pytest

from gridtui.model import Node, PingMethod, Reach, RoundTrips, Sample, State, Status, Verdict
from gridtui.monitor.probes.reboot import explain_signs
from gridtui.tui.node.panel_text import PanelData
from gridtui.tui.node.panels import PANELS

WIDTH = 37  # a panel at 80 columns


@pytest.mark.parametrize(
    ("signs", "expected"),
    [
        ([], ""),
        ([b"file", b"kernel 6.8.0-45"], "required: /run/reboot-required exists; the kernel 6.8.0-45 boots next"),
        ([b"unknown 6.8.0-45"], "may be required: cannot tell whether the newer kernel 6.8.0-45 boots next"),
    ],
)
def test_a_due_reboot_is_shown_in_full_and_is_no_failed_unit(signs, expected):
    sample = Sample("a", 0, parts={"reboot": explain_signs(signs), "units": ()})
    status = Status(Node("a", "a"), Reach(0), RoundTrips(PingMethod.ICMP), Verdict("a", State.OK, 0), sample=sample)
    panels = {panel.name: panel for panel in PANELS}
    data = PanelData(status, 0)

    assert not panels["units"].rows(data, WIDTH)
    lines = ["".join(text for text, _ in row.parts) for row in panels["reboot"].rows(data, WIDTH)]
    assert " ".join(lines) == expected
    assert all(len(line) <= WIDTH for line in lines)
