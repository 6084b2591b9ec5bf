"""Check all nodes of the default inventory, and fail unless they are healthy: python check.py"""

import gridtui

with gridtui.connect() as fleet:
    raise SystemExit(not fleet.check(on_event=print).ok)
