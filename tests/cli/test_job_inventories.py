"""Two inventories whose node `box` is another machine in each, with real sshds."""

from __future__ import annotations

import pytest

from tests.waiting import until

from .test_job_runs import sshds as sshds

pytestmark = [pytest.mark.slow, pytest.mark.timeout(180)]


@pytest.mark.invariant
def test_both_are_usable_at_the_same_time(program, sshds):
    lab, home = (
        program.inventory(
            f"all:\n  hosts:\n    box: {{gridtui_slots: 4, ansible_host: {sshd.address}, ansible_port: {sshd.port},"
            f" ansible_user: {sshd.user}, ansible_ssh_private_key_file: {sshd.identity},"
            f" ansible_ssh_common_args: -F none -o UserKnownHostsFile={sshd.known_hosts}}}\n",
            name,
        )
        for name, sshd in zip(("lab.yaml", "home.yaml"), sshds, strict=True)
    )
    flag = program.folder / "go"
    submit = ("job", "submit", "--sandbox", "plain")
    following = program.start("-i", lab, *submit, "--wait", "--", f"pwd; until [ -e {flag} ]; do sleep 0.1; done")
    until(lambda: "running" in program.run("job", "list").stdout, timeout=90)

    assert program.run("-i", home, *submit, "--wait", "--", "pwd").status == 0
    assert "/n2/" in program.run("job", "logs", "2").stdout
    assert "/n1/" in program.run("job", "logs", "1").stdout

    following.close()
    assert f"gridtui -i {lab} job wait 1" in program.run("-i", home, "job", "list").stdout
    for verb in ("wait", "logs", "fetch", "explain"):
        refused = program.run("-i", home, "job", verb, "1")
        assert refused.status == 2
        assert f"gridtui -i {lab} job {verb} 1" in refused.stderr
    assert "the nodes have received it" in program.run("-i", home, "job", "hold", "1").stderr
    assert program.run("job", "release", "1").status == 0
    flag.touch()
    assert program.run("job", "wait", "1").status == 0
    assert [job["attempt"] for job in program.run("job", "list", "--json").json["jobs"]] == [1, 1]
