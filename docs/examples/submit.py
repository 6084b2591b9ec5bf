"""Run an array of three jobs on any free nodes, and print their output: python submit.py"""

from gridtui import SyncFleet
from gridtui.jobs import JobId

with SyncFleet.open() as fleet:
    number = fleet.submit("echo frame $GRIDTUI_INDEX", array=range(1, 4))
    for job in fleet.jobs.wait([JobId(number)]):
        print(job.id, job.state, b"".join(fleet.jobs.logs(job.id)))
