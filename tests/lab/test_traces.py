"""What stays on a node: nothing after watching, only files after jobs, and nothing after `clean`."""

import re
import signal

import pytest

from tests.waiting import until

from ..program import Program
from .test_dashboard import NAMES, opened

LOGIN = "root"  # only its jobs start units
pytestmark = [pytest.mark.invariant, pytest.mark.needs("tmux"), pytest.mark.timeout(180)]

# Logins write logs, and systemd keeps notes on its units.
_FILES = (
    "find / /run /tmp /dev/shm -xdev ( -path /var/log -o -path /run/log -o -path /run/systemd -o -path /run/utmp "
    "-o -name motd.dynamic ) -prune"
    " -o -type d -print -o -printf %p,%s,%T@\\n"
)
_PROBES = {
    "files": _FILES.split(),
    "units": [
        "sh",
        "-c",
        "systemctl list-units --plain --no-legend --state=active,failed | cut -d ' ' -f 1; "
        "find /run/systemd/transient /var/lib/systemd/linger -mindepth 1",
    ],
    "processes": ["ps", "-eo", "user,comm"],
}


def describe(lab, name):
    return {
        (kind, line)
        for kind, words in _PROBES.items()
        for line in lab.run(name, words, check=False).stdout.splitlines()
        if "session-" not in line
    }


def wait_until_as_before(lab, before, ignore=lambda name, kind: False):
    def find_differences():
        return sorted(
            (name, *found)
            for name in NAMES
            for found in before[name] ^ describe(lab, name)
            if not ignore(name, found[0])
        )

    until(lambda: not find_differences(), lambda: str(find_differences()[:20]))


@pytest.fixture
def before(lab):
    for name in NAMES:
        stay = "echo UserStopDelaySec=infinity >>/etc/systemd/logind.conf; systemctl restart systemd-logind"
        lab.run(name, ["sh", "-c", stay])  # logind's own units are the same before and after
        lab.ssh(name, "true")
        lab.run(name, ["sh", "-c", "systemctl stop '*.timer'"])
    return {name: describe(lab, name) for name in NAMES}


def test_watching_leaves_nothing(lab, before, tmp_path):
    with opened(lab, tmp_path) as dashboard, Program(tmp_path) as program:
        dashboard.all_up()
        dashboard.terminal.type(":nodes")
        dashboard.terminal.until(lambda: len(re.findall("● (standby|busy) ", dashboard.terminal.screen())) >= 3, 30)
        watch = program.start("-i", lab.inventory, "watch")
        for words in (["check"], ["logs"], ["facts"], ["posture"]):
            assert program.run("-i", lab.inventory, *words).stdout
        dashboard.terminal.press("q")
        dashboard.ended(0)
        watch.send(signal.SIGTERM)
        watch.wait()
    wait_until_as_before(lab, before)


def test_a_job_leaves_files_on_its_node_until_clean(lab, before, tmp_path):
    with Program(tmp_path) as program:

        def run(*words):
            return program.run("-i", lab.inventory, *words)

        program.start("-i", lab.inventory, "job", "dispatch")
        for command in ("sleep 1", "echo result >file"):
            assert run("job", "submit", "-w", "node1", "--wait", "--", command).status == 0
        wait_until_as_before(lab, before, lambda name, kind: (name, kind) == ("node1", "files") or kind == "processes")
        assert "job 2 has left files" in run("clean").stdout
        assert "would remove /root/.local/state/gridtui/witness" in run("clean", "--force", "--dry-run").stdout
        cleaned = run("clean", "--force", "--json")
        assert [bool(result["stdout"]) for result in cleaned.json["results"]] == [True, False, False], cleaned
    wait_until_as_before(lab, before)
