"""URL and port checks against web servers on real nodes: directly, without SSH or ping, and behind a jump host."""

import json
import shlex
from pathlib import Path

import pytest
import yaml

from .. import website
from ..certificates import Certificate
from ..program import Program
from ..thresholds import disable_rules
from ..waiting import until
from . import faults

ROOT = Certificate("root", is_ca=True, end=3650)

pytestmark = pytest.mark.timeout(300)


@pytest.fixture
def program(tmp_path):
    (tmp_path / "ca.pem").write_text(ROOT.pem)
    with Program(tmp_path) as program:
        program.settings(disable_rules())
        yield program


def use_inventory(lab, program, **hosts):
    group = yaml.safe_load(lab.inventory.read_text())["lab"]
    group["hosts"] = {name: group["hosts"][name] | variables for name, variables in hosts.items()}
    program.env["GRIDTUI_INVENTORY"] = str(program.inventory(json.dumps({"lab": group})))


def shell(lab, node, script):
    lab.run(node, ["sh", "-ec", script], timeout=100)


def serve(lab, node, days=90):
    """Run HTTP and HTTPS on a node, with a certificate for its name that lasts for `days`."""
    unit = "[Service]\nExecStart=python3 /srv/website.py {}\n"
    files = {
        "/srv/website.py": Path(website.__file__).read_text(),
        "/srv/server.pem": Certificate(node, ROOT, end=days).for_server,
        "/etc/systemd/system/http.service": unit.format("80"),
        "/etc/systemd/system/https.service": unit.format("443 /srv/server.pem"),
    }
    script = [f"printf %s {shlex.quote(text)} > {path}" for path, text in files.items()]
    script.append("systemctl restart http https")
    script.append("until [ $(ss -Hltn '( sport = 80 or sport = 443 )' | wc -l) = 2 ]; do sleep 0.1; done")
    shell(lab, node, "\n".join(script))


def drop(lab, node, packets):
    chain = f"chain input {{ type filter hook input priority 0; {packets} drop; }}"
    shell(lab, node, f"nft 'table inet outside {{ {chain}; }}'")


def list_problems(program):
    done = program.run("check", "--json")
    return sorted(reason["text"] for node in done.json["nodes"] for reason in node["reasons"])


def test_a_hundred_urls_of_which_ten_hang(lab, program):
    serve(lab, "node1")
    paths = ["hang"] * 10 + [""] * 90
    checks = {
        f"c{number}": {"url": f"https://ada:secret@node1/{path}?key=secret", "ca": "ca.pem", "contains": "Welcome"}
        for number, path in enumerate(paths)
    }
    use_inventory(lab, program, node1={"gridtui_checks": checks})
    # If the hanging checks took turns, even four at a time, some would be UNKNOWN at the time limit.
    done = program.run("check", "--json", "--max-runtime", "28")
    (node,) = done.json["nodes"]
    assert [node["metrics"][f"check.{name}"] for name in checks] == [2] * 10 + [0] * 90
    assert "check c0: node1:443: no answer within 10 s" in done.stdout

    shown = [done, program.run("inventory", "show", "node1"), program.run("events")]
    assert not [run for run in shown if "secret" in run.stdout + run.stderr]
    assert not [path for path in program.state.rglob("*") if path.is_file() and b"secret" in path.read_bytes()]


def test_each_fault_gives_one_alert_with_or_without_ssh_and_ping(lab, program):
    checks = {
        "wiki": {"url": "https://{{ inventory_hostname }}/", "ca": "ca.pem", "interval": 2, "timeout": 5},
        "db": {"port": 80, "interval": 2, "timeout": 5},
    }
    hosts = {"node1": {"gridtui_checks": checks}, "node2": {"gridtui_checks": checks, "gridtui_ping_only": True}}
    use_inventory(lab, program, **hosts)
    for node in hosts:
        serve(lab, node)
    drop(lab, "node2", "ip protocol icmp")

    with faults.watch(program) as pager:
        assert program.run("check", "--direct").status == 0
        pager.expect_cycle(
            lambda: [serve(lab, "node1", days=5), shell(lab, "node2", "systemctl stop http")],
            lambda: [serve(lab, "node1"), shell(lab, "node2", "systemctl start http")],
            "WARNING node1: check wiki: the certificate expires in 5 days",
            "CRITICAL node2: check db: port 80: connection refused",
        )
        for node in hosts:
            drop(lab, node, "ip protocol tcp")
            drop(lab, node, "ip protocol icmp")
        pager.expect("CRITICAL node1 is down", "CRITICAL node2 is down")
        for node in hosts:
            shell(lab, node, "nft delete table inet outside")
        pager.expect("RESOLVED node1", "RESOLVED node2")


def test_a_planned_reboot_mutes_the_guest_and_the_site_of_a_host(lab, program):
    site = {"gridtui_ping_only": True, "gridtui_checks": {"web": {"port": 80, "interval": 2}}}
    use_inventory(lab, program, node1={}, node2={"gridtui_parent": "node1"}, node3=site | {"gridtui_parent": "node1"})
    serve(lab, "node3")

    def list_muted():
        return {alert["name"] for alert in program.run("alerts", "--json").json["muted"]}

    with faults.watch(program) as pager:
        reboot = program.start("reboot", "node1", "--force", "--yes")
        until(lambda: lab.states()["node1"] == "exited", reboot.so_far, timeout=120)
        lab.run("node2", ["systemctl", "poweroff"], check=False)
        shell(lab, "node3", "systemctl stop http")
        lab.start("node1", wait=False)
        done = reboot.wait(200)
        assert (done.status, "not back yet, or unhealthy, behind it: node[2-3]" in done.stdout) == (0, True), done
        assert list_muted() == {"node2", "node3"}

        lab.start("node2")
        pager.expect("CRITICAL node3: check web")  # only the site has not come back
        serve(lab, "node3")
        pager.expect("RESOLVED node3")


def test_a_planned_reboot_does_not_mute_a_guest_that_was_down_before(lab, program):
    use_inventory(lab, program, node1={}, node2={"gridtui_parent": "node1"})
    assert program.run("check").status == 0
    lab.stop("node2")
    reboot = program.start("reboot", "node1", "--force", "--yes")
    until(lambda: lab.states()["node1"] == "exited", reboot.so_far, timeout=120)
    lab.start("node1", wait=False)
    assert reboot.wait(200).status == 0
    assert program.run("check").status == 2


def test_check_finds_a_dead_service_while_a_scheduled_reboot_refuses_logins(lab, program, request):
    request.addfinalizer(lambda: shell(lab, "node1", "shutdown -c"))
    use_inventory(lab, program, node1={"gridtui_checks": {"web": {"port": 80}}})
    serve(lab, "node1")
    shell(lab, "node1", "shutdown -r +6")
    assert program.run("check", "--changed").status == 0

    until(lambda: "1 rebooting" in program.run("check").stdout, timeout=120)
    shell(lab, "node1", "systemctl stop http")
    done = program.run("check")
    assert (done.status, "check web: port 80: connection refused" in done.stdout) == (2, True), done

    def expect_news(text):
        until(lambda: text in program.run("check", "--changed").stdout, timeout=30)

    expect_news("check web")
    assert program.run("ack", "node1").status == 0
    serve(lab, "node1")
    expect_news("resolved: check web")
    program.run("check", "--changed")  # the second run without a problem ends its acknowledgement
    shell(lab, "node1", "systemctl stop http")
    expect_news("check web")


def test_the_last_minutes_of_a_jump_host_neither_hide_a_problem_nor_add_one(lab, program, request):
    request.addfinalizer(lambda: shell(lab, "node1", "shutdown -c"))
    request.addfinalizer(lambda: shell(lab, "node3", "nft delete table inet outside"))
    behind = {"ansible_ssh_common_args": f"-F {lab.ssh_config} -J {lab.login}@node1", "gridtui_parent": "node1"}
    site = behind | {"gridtui_ping_only": True, "gridtui_checks": {"web": {"port": 80}}}
    use_inventory(lab, program, node1={}, node2=behind | {"gridtui_checks": {"db": {"port": 81}}}, node3=site)
    serve(lab, "node3")
    drop(lab, "node3", "ip protocol icmp")
    shell(lab, "node1", "shutdown -r +6")
    assert "check db" in program.run("check", "--changed").stdout

    def check_quietly():
        done = program.run("check", "--changed")
        assert (done.status, done.stdout) == (2, ""), done
        return "1 rebooting" in program.run("check", "node1").stdout

    until(check_quietly, timeout=120)
    for _ in range(2):
        check_quietly()
    assert "connection refused (when last measured)" in program.run("check").stdout
    assert program.run("check", "node1", "node3").status == 0
    shell(lab, "node3", "nft flush table inet outside")
    assert program.run("check", "node1", "node3").status == 0


def test_a_parent_behind_a_jump_host_covers_its_site(lab, program, request):
    behind = {"ansible_ssh_common_args": f"-F {lab.ssh_config} -J node1"}
    checks = {"web": {"port": 80, "timeout": 2}}
    site = behind | {"gridtui_ping_only": True, "gridtui_checks": checks, "gridtui_parent": "node2"}
    use_inventory(lab, program, node2=behind, node3=site)
    for node in ("node2", "node3"):
        request.addfinalizer(lambda node=node: shell(lab, node, "nft delete table inet outside"))
        drop(lab, node, "ip protocol { tcp, icmp }")
    assert [node["blamed"] for node in program.run("check", "--json").json["nodes"]] == [None, "node2"]


@pytest.mark.parametrize("ping_only", [False, True])
def test_checks_do_not_repeat_a_login_that_a_jump_host_rejects(lab, program, ping_only):
    user = f"stranger{int(ping_only)}"
    options = f"-F {lab.ssh_config} -J {user}@node1"
    node = {"gridtui_checks": {"web": {"port": 80}}, "ansible_ssh_common_args": options, "gridtui_ping_only": ping_only}
    use_inventory(lab, program, node3=node)
    for _ in range(5):
        assert program.run("check", "--changed").status != 0
    log = lab.run("node1", ["journalctl", "--unit", "ssh"]).stdout
    assert log.count(f"Invalid user {user} ") == 2


def test_a_node_behind_a_jump_host(lab, program):
    gateway = lab.node("node1").address
    serve(lab, "node2")
    serve(lab, "node3")
    drop(lab, "node3", f"ip saddr != {gateway}")
    drop(lab, "node2", f"ip saddr {gateway}")
    checks = {
        "own": {"url": "https://node3/", "ca": "ca.pem", "contains": "Welcome"},
        "public": {"url": f"http://{lab.node('node2').address}/"},
        "open": {"port": 80},
        "closed": {"port": 81},
    }
    options = f"-F {lab.ssh_config} -J node1"
    try:
        for ping_only in (False, True):
            node = {"gridtui_checks": checks, "ansible_ssh_common_args": options, "gridtui_ping_only": ping_only}
            use_inventory(lab, program, node3=node)
            assert list_problems(program) == ["check closed: port 81 through the jump host: connection refused"]

        use_inventory(lab, program, node3=node | {"gridtui_ping_only": False})
        shell(lab, "node1", "echo 'PermitOpen *:22' > /etc/ssh/sshd_config.d/open.conf; systemctl restart ssh")
        until(lambda: sum("forwarding is not allowed" in text for text in list_problems(program)) == 3, timeout=60)
        assert program.run("check").status == 3
    finally:
        shell(lab, "node1", "rm -f /etc/ssh/sshd_config.d/open.conf; systemctl restart ssh")
        for name in ("node2", "node3"):
            shell(lab, name, "nft delete table inet outside")
