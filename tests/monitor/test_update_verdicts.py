"""A failed upgrade is a problem, and a threshold on updates never passes for want of a count."""

import pytest

from gridtui.model import Node, Sample
from gridtui.monitor import commands
from gridtui.monitor.health.messages import describe_violation
from gridtui.monitor.health.objects import read_objects
from gridtui.monitor.health.rules import Range, rules_for
from gridtui.monitor.probes import packages
from gridtui.settings import Settings


@pytest.mark.parametrize(
    ("age", "counts", "threshold", "is_unknown"),
    [
        (60, {"updates": 0, "updates.security": 0}, "updates.security", False),
        (60, {"updates": 0}, "updates", False),
        (60, {"updates": 0}, "updates.security", True),  # no source marks security updates
        (60, {}, "updates", True),  # the package manager has failed
        (60, {"updates": 2, "updates.unknown": 1}, "updates", True),  # one source has no list
        (None, {}, "updates.security", True),  # no source has one
    ],
)
def test_a_missing_count_is_a_problem(age, counts, threshold, is_unknown):
    rules = rules_for(Node("a", "a"), Settings(), warn={threshold: Range(0, 5)})
    node = commands.NodeCommands({"boot_id": "", "refused": {}, "writable": [], "oom": None, "kills": [], "results": {
        "updates": {"time": 0, "readings": {}, "values": counts},
    }})  # fmt: skip
    node._rebuild(Sample("a", 0.0, "boot"), {"packages": packages.Packages("apt", age, (), "")}, rules)
    assert node._metrics["updates.unknown"] == is_unknown
    assert rules.metrics["updates.unknown"].warn == Range(0, 0)


@pytest.mark.parametrize(("failure", "own_problem"), [("", []), ("failed 1002\n", [""])])
def test_each_unit_that_an_upgrade_has_harmed_is_a_problem_of_its_own(failure, own_problem):
    lines = f"dnf 2000\n1000\n900\n900\n{failure}down web.service\ndisabled backup.timer\n"
    system = packages.parse(lines.encode())
    count = packages.metrics(system)["packages.broken"]
    readings = read_objects("packages.broken", count, {"packages": system}, is_watched=bool)
    assert list(readings) == ["web.service", "backup.timer", *own_problem]
    assert readings["web.service"].text.startswith("web.service is down since an upgrade")
    assert readings["backup.timer"].text.startswith("backup.timer is disabled since an upgrade")


@pytest.mark.parametrize(("broken", "count"), [("", None), ("Package: app\n", 1)])
def test_a_silent_systemd_neither_repairs_a_service_nor_hides_a_broken_package(broken, count):
    system = packages.parse(f"apt 2000\n1000\n900\n900\n{broken}unsure\n".encode())
    assert packages.metrics(system).get("packages.broken") == count


@pytest.mark.parametrize(("last_change", "is_problem"), [(1000, True), (1003, False)])
def test_a_failed_upgrade_is_a_problem_until_a_package_changes(last_change, is_problem):
    system = packages.parse(f"dnf 2000\n{last_change}\n900\n900\nfailed 1002\n".encode())
    assert packages.metrics(system)["packages.broken"] == is_problem
    assert ("upgrade has failed" in describe_violation("packages.broken", 1, parts={"packages": system})) == is_problem
