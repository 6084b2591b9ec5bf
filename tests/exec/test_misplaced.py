"""Selections that were typed as part of a command."""

import shlex

import pytest

from gridtui import inventory
from gridtui.exec.misplaced import SELECTION_OPTIONS, find_misplaced

OPTIONS = {**SELECTION_OPTIONS, "-i": True, "-t": True, "--sudo": False}


@pytest.mark.parametrize(
    ("typed", "corrected"),
    [
        ("'systemctl restart app' -w web1", "-w web1 -- 'systemctl restart app'"),
        ("systemctl restart app -w web1 --sudo", "-w web1 --sudo -- systemctl restart app"),
        ("reboot --except=db -wweb1", "--except=db -wweb1 -- reboot"),
        ("ls -t -x @front /srv", "-x @front -- ls -t /srv"),
        ("uptime --where 'load<1'", "--where 'load<1' -- uptime"),
        ("reboot -w web7", "-w web7 -- reboot"),
        ("reboot -w front", "-w front -- reboot"),
        ("'rm -r x' -i staging.yaml", "-i staging.yaml -- 'rm -r x'"),
        ("web1 uptime", "-w web1 -- uptime"),
        ("web[1-2] -- ls -w 80", "-w 'web[1-2]' -- ls -w 80"),
        ("'@front a; b'", "-w @front -- 'a; b'"),
        ("grep -w root /etc/passwd", None),
        ("grep -w front /etc/group", None),
        ("'grep -w web1 /etc/hosts'", None),
        ("grep -- -w web1", None),
        ("ping -c1 web1 -w 5", None),
        ("bash -x script", None),
        ("state=up make", None),
        ("ls -w", None),
    ],
)
def test_corrections(tmp_path, typed, corrected):
    (path := tmp_path / "hosts.ini").write_text("db\n[front]\nweb[1:2]\n")
    found = find_misplaced(shlex.split(typed), inventory.load([path]), OPTIONS)
    assert (found and shlex.join([*found.options, "--", *found.command])) == corrected
