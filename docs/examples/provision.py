"""Set up the machines of the group `new`, whose host keys are listed in a file: python provision.py fingerprints.txt"""

import sys
from getpass import getpass
from pathlib import Path

from gridtui import SyncFleet
from gridtui.provision import Password, ProvisionPlan

plan = ProvisionPlan(user="root", password=Password(getpass("root password: ")), fingerprints=Path(sys.argv[1]))
with SyncFleet.open() as fleet:
    for name, outcome in fleet.provision(plan, "@new").items():
        print(name, outcome.status, outcome.error)
