"""Copy a directory's contents to the group `web`: python push.py site/ /srv/www"""

import sys

import gridtui

with gridtui.connect() as fleet:
    print(fleet.on("@web").push(sys.argv[1], sys.argv[2]).raise_for_status())
