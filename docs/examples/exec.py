"""Print the kernel release of each node in the group `web`: python exec.py"""

from gridtui import SyncFleet

with SyncFleet.open() as fleet:
    for name, result in fleet.exec("uname -r", "@web").items():
        print(name, repr(result.stdout.decode(errors="replace").strip()) if result.ok else result.status)
