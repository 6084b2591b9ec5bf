"""Copy a directory's contents to the group `web`: python push.py site/ /srv/www"""

import sys

from gridtui import SyncFleet
from gridtui.push import TransferPlan

source, destination = sys.argv[1:]
with SyncFleet.open() as fleet:
    for name, result in fleet.push(TransferPlan((source,), destination), "@web").items():
        print(name, result.status, result.error or f"{result.files} files")
