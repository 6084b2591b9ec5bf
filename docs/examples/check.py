"""Check all nodes of the default inventory, and fail unless they are healthy: python check.py"""

import sys

from gridtui import SyncFleet
from gridtui.model import State

with SyncFleet.open() as fleet:
    report = fleet.check()
for node in report.nodes:
    print(node.name, node.verdict.state.name)
sys.exit(report.state is not State.OK)
