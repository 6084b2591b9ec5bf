"""Written against 7264233, and passing there. Never adapt it to a later release."""

# ruff: noqa

import dataclasses
import pickle
import sys

sys.path_importer_cache.clear()  # as `pkg_resources` and some test runners do

import gridtui.health.rules
from gridtui import SyncFleet, audit, executor, settings
from gridtui.health import *
from gridtui.jobs.cluster.launcher import MAX_ARRAY
from gridtui.jobs.placement import *
from gridtui.logs import LogQuery
from gridtui.model import MuteKind
from gridtui.ssh_config import *
from gridtui.store import database

sys.path_importer_cache.clear()

from gridtui.sync import SyncJobs

assert executor.Executor is gridtui.Executor and MAX_ARRAY > 0 and database.Database and NodeReservation
assert gridtui.health.rules.Rules is Rules and gridtui.health.judge is evaluate and local_user()
assert pickle.loads(b"cgridtui.logs\nLogQuery\n.") is LogQuery
assert pickle.loads(pickle.dumps(LogQuery(lines=3))) == LogQuery(lines=3)

with SyncFleet.open(["inventory.yaml"], settings.load(warning=print)) as fleet:
    old, new = [], []
    assert list(fleet.exec("true", leave="b", ended=old.append)) == ["a"]
    assert list(fleet.exec("true", "", "a", ended=new.append)) == ["b"]
    assert [result.node for result in old + new] == ["a", "b"]
    assert [record.kind for record in audit.read_records()] == ["exec", "exec"]

    report = fleet.check("a", keep=False, warning=print)
    assert isinstance(report, CheckReport) and fleet.choose(leave="a") == ["b"]
    assert dataclasses.replace(report, here=report.nodes[0]).here is report.nodes[0]
    fleet.alerts.mute(["a"], MuteKind.MAINTENANCE, comment="new fans")
    assert fleet.select("state=maintenance") == ["a"]
    assert isinstance(fleet.jobs, SyncJobs) and not fleet.jobs.has_active_jobs()
    with fleet.monitoring():
        assert next(fleet.events()).node in ("a", "b")
