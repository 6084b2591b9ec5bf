"""`job fetch` reads as root, but gets nothing from outside the sandbox of a running job."""

import json

import pytest
import yaml

from ..program import Program
from ..waiting import until

LOGIN = "root"
RSYNC = """#!/bin/sh
# Runs between the listing and the transfer. The job replaces a directory with a link just then.
for work in /root/.local/state/gridtui/jobs/spool/*/work; do
    case $* in *--sender*) [ -e $work/ready ] && touch $work/go ;; *) false ;; esac || continue
    until [ -L $work/out ]; do sleep 0.1; done
done
exec /usr/bin/rsync "$@"
"""
JOB = """
mkdir out; echo inside >out/data; touch ready; echo ready
until [ -e go ]; do sleep 0.1; done
mv out moved; ln -s /root/private out; sleep 600
"""


@pytest.mark.invariant
@pytest.mark.timeout(120)
@pytest.mark.parametrize("options", [(), ("--project", ".")], ids=["alone", "project"])
def test_a_directory_that_becomes_a_link_during_the_fetch(lab, tmp_path, options):
    setup = 'mkdir -p -m 700 /root/private; echo outside >/root/private/data; printf %s "$1" >"$2"; chmod +x "$2"'
    lab.run("node1", ["sh", "-c", setup, "sh", RSYNC, "/usr/local/bin/rsync"])
    group = yaml.safe_load(lab.inventory.read_text())["lab"]
    group["hosts"] = {"node1": group["hosts"]["node1"]}
    group["vars"]["gridtui_slots"] = 4
    (tmp_path / "project").mkdir()
    (tmp_path / "project/input").touch()
    with Program(tmp_path) as program:
        program.env["GRIDTUI_INVENTORY"] = str(program.inventory(json.dumps({"lab": group})))
        submit = "job", "submit", "--wait", "--sandbox", "systemd", *options, "--", JOB
        running = program.start(*submit, cwd=tmp_path / "project")
        try:
            until(lambda: "ready" in program.run("job", "logs", "1").stdout, timeout=60)
            fetched = program.run("job", "fetch", "1", "--into", str(tmp_path / "fetched"))
            assert (tmp_path / "fetched/out/data").read_text() == "inside\n", fetched
            assert fetched.status == 0
            assert not lab.run("node1", ["find", "/root/.local", "-name", "pinned*"]).stdout
        finally:
            program.run("job", "cancel", "1")
            running.wait()
