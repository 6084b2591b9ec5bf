"""The node screen's panel for storage pools."""

import pytest

from gridtui.model import Node, PingMethod, Reach, Reason, RoundTrips, Sample, State, Status, Verdict
from gridtui.monitor.probes.pools import Pool, PoolKind
from gridtui.tui.kit.states import STATE_ROLES
from gridtui.tui.node.panel_text import PanelData
from gridtui.tui.node.pool_panel import pool_rows

POOLS = (
    Pool("pve/data", PoolKind.THIN),
    Pool("69644ca6-7b9c-47c4-9c3e-2b8b2bae9d63", PoolKind.BTRFS, 1 << 30, 3 << 30, metadata_percent=2.0),
    Pool("tank", PoolKind.ZFS, 97 << 30, 3 << 30, condition="1.95K checksum errors on ata-WDC_WD80EFAX-68KNBN0"),
)


@pytest.mark.parametrize("width", [37, 47, 120])  # a panel at 80 and at 150 columns, and an expanded one
def test_each_pool_shows_its_space_and_its_health(width):
    verdict = Verdict("a", State.WARNING, 0, reasons=(Reason("pool.state", State.WARNING, "", 0, object="tank"),))
    sample = Sample("a", 0, parts={"pool_details": POOLS})
    status = Status(Node("a", "a"), Reach(0), RoundTrips(PingMethod.ICMP), verdict, sample=sample)
    rows = pool_rows(PanelData(status, 0), width)
    lines = ["".join(text for text, _ in row.parts) for row in rows]

    assert max(map(len, lines)) <= width
    assert lines[0].startswith("tank")
    assert lines[0].endswith("97% 3.0 GB free")
    assert lines[1].startswith("  ZFS, 1.95K checksum errors")
    assert rows[1].parts[0][1] == STATE_ROLES[State.WARNING]
    assert lines[-3] == "  btrfs, metadata 2%"
    assert lines[-2].endswith("not measured")
