"""Set up the machines of the group `new`, whose host keys are listed in a file: python provision.py fingerprints.txt"""

import sys
from getpass import getpass

import gridtui

with gridtui.connect() as fleet:
    results = fleet.on("@new").provision(user="root", password=getpass("root password: "), fingerprints=sys.argv[1])
    print(results.raise_for_status())
