"""Run an array of three jobs on any free nodes, and print their output: python submit.py"""

import gridtui

with gridtui.connect() as fleet:
    job = fleet.submit("echo frame $GRIDTUI_INDEX", array=range(1, 4))
    job.wait().raise_for_status()
    print(job.output(), end="")
