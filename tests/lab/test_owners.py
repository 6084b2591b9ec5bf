"""A grid of four nodes and three owners, as in docs/reference/trust.md. The tests build on each other.

Ann owns node1 and node2, Bob node3 and Cy node4. node3 computes wrong results, node2 boots another kernel, and node4 is
cut off for a while.
"""

import base64
import json
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.waiting import until

from .. import tpm
from ..ops.audit.forgery import rewrite_log
from ..program import Program

OWNERS = {"node1": "ann", "node2": "ann", "node3": "bob", "node4": "cy"}
EVENT_LOG = "/sys/kernel/security/tpm0/binary_bios_measurements"

pytestmark = pytest.mark.timeout(200)


def sh(lab, node, script, **options):
    return lab.run(node, ["sh", "-ec", script], **{"timeout": 300, **options}).stdout


def boot(lab, node, events):
    """Restart the node's TPM, measure `events`, and publish their log where the kernel would."""
    sh(
        lab,
        node,
        f"""systemctl stop tpm 2>/dev/null || :; mkdir -p /var/lib/tpm-state
        systemd-run --quiet --collect --unit tpm swtpm socket --tpm2 --tpmstate dir=/var/lib/tpm-state \
--server type=tcp,port=2321 \
            --ctrl type=tcp,port=2322 --flags not-need-init,startup-clear
        until tpm2_getrandom 1 >/dev/null 2>&1; do sleep 0.1; done
        {tpm.extend_command(events)} 2>/dev/null
        [ -e {EVENT_LOG} ] || {{ mount -t tmpfs none /sys/kernel/security; mkdir /sys/kernel/security/tpm0; }}
        echo {base64.b64encode(tpm.event_log(events)).decode()} | base64 -d >{EVENT_LOG}""",
    )


@pytest.fixture(scope="module")
def program(lab, tmp_path_factory):
    before = len(lab.nodes)
    lab.up(4)
    with Program(tmp_path_factory.mktemp("owners")) as program:
        login = {
            "ansible_user": "root",
            "gridtui_job_user": "grid",
            "ansible_ssh_private_key_file": str(lab.key),
            "ansible_ssh_common_args": f"-o UserKnownHostsFile={lab.known_hosts}",
        }
        hosts = {
            name: {"ansible_host": lab.node(name).address, "gridtui_label_owner": owner, "gridtui_slots": 2}
            for name, owner in OWNERS.items()
        }
        program.inventory(json.dumps({"all": {"vars": login, "children": {"render": {"hosts": hosts}}}}))
        program.inventory(json.dumps({"all": {"vars": login, "hosts": {"node1": hosts["node1"]}}}), "mine.yaml")
        yield program
    lab.up(before)


def run(program, *words, status=0, inventory=("inventory.yaml",)):
    done = program.run(*(part for source in inventory for part in ("-i", source)), *words)
    assert done.status == status, f"{words}: {done.status}\n{done.stdout}\n{done.stderr}"
    return done


def members(program):
    nodes = run(program, "inventory", "list", "--json", inventory=("mine.yaml", "serf:node1")).json["nodes"]
    return {node["name"]: node["vars"]["gridtui_label_serf"] for node in nodes}


def test_members_appear_fail_return_and_leave(lab, program):
    run(program, "playbook", "run", "gossip", "-w", "node[1-3]")
    assert members(program) == dict.fromkeys(["node1", "node2", "node3"], "alive")
    run(program, "playbook", "run", "gossip", "-w", "node4")  # gets the key from nodes outside the selection
    until(lambda: members(program) == dict.fromkeys(OWNERS, "alive"), timeout=90)
    assert sh(lab, "node4", "serf info | grep encrypted; stat -c %a /etc/serf/gridtui.json").split()[2:] == [
        "true",
        "600",
    ]
    key = json.loads(sh(lab, "node4", "cat /etc/serf/gridtui.json"))["encrypt_key"].encode()
    assert not [path for path in program.state.rglob("*") if path.is_file() and key in path.read_bytes()]
    found = run(
        program, "exec", "--json", "-w", "@render & owner=cy", "--", "hostname", inventory=("mine.yaml", "serf:node1")
    )
    assert [one["stdout"] for one in found.json["results"]] == ["node4\n"]

    lab.pause("node4")
    until(lambda: members(program)["node4"] == "failed", timeout=90)
    lab.unpause("node4")
    until(lambda: members(program)["node4"] == "alive", timeout=90)
    lab.pause("node1")  # another known member answers
    until(lambda: members(program)["node1"] == "failed", timeout=90)
    lab.unpause("node1")

    sh(
        lab,
        "node3",
        """serf tags -set 'site={{ lookup("pipe", "id") }}' -set attested=true -set ssh_host=-oProxyCommand=id""",
    )
    run(program, "playbook", "run", "gossip", "--undo", "-w", "node2")
    until(lambda: "node2" not in members(program), timeout=90)
    shown = run(program, "inventory", "show", "node3", inventory=("mine.yaml", "serf:node1")).stdout
    assert lab.node("node3").address in shown and not any(word in shown for word in ("lookup", "attested", "Proxy"))
    assert sh(lab, "node2", "ls /etc/serf /usr/bin/serf 2>/dev/null || :") == ""


def test_a_node_with_another_kernel_gets_no_attested_job(lab, program):
    with ThreadPoolExecutor(3) as threads:
        install = "apt-get update -q; apt-get install -qy --no-install-recommends swtpm tpm2-tools"
        list(
            threads.map(lambda node: (sh(lab, node, install), boot(lab, node, tpm.boot())), ["node1", "node2", "node4"])
        )
    statuses = [one["status"] for one in run(program, "attest", "--enrol", "--json", status=1).json["nodes"]]
    assert statuses == ["enrolled", "enrolled", "failed", "enrolled"]
    boot(lab, "node1", tpm.boot())
    boot(lab, "node2", tpm.boot(kernel=b"with a back door"))
    lab.pause("node4")
    done = run(program, "attest", "--json", status=4)
    lab.unpause("node4")
    assert [one["status"] for one in done.json["nodes"]] == ["attested", "changed", "failed", "unreachable"]
    assert done.json["nodes"][1]["differences"] == ["PCR 9 (kernel and initrd): changed /boot/vmlinuz"]
    assert [one["node"] for one in run(program, "exec", "--json", "-w", "attested", "--", "true").json["results"]] == [
        "node1",
        "node4",
    ]
    jobs = run(
        program, "job", "submit", "--wait", "--json", "--where", "attested", "--array", "1-12", "--", "sleep 1"
    ).json["jobs"]
    assert {job["node"] for job in jobs} == {"node1", "node4"}


def test_wrong_results_lead_to_quarantine_while_a_node_is_away(lab, program):
    sh(lab, "node3", "printf '#!/bin/sh\\necho 42\\n' >/usr/local/bin/expr; chmod +x /usr/local/bin/expr")
    lab.pause("node4")
    words = ("--verify", "2/3", "--array", "1-8", "--output", "square", "--into", "out/{index}")
    run(program, "job", "submit", *words, "--", 'expr "$GRIDTUI_INDEX" "*" "$GRIDTUI_INDEX" >square')
    waiting = program.start("-i", "inventory.yaml", "job", "wait", "2")
    reasons = lambda: [  # noqa: E731
        job["why"] for job in run(program, "job", "list", "--json", "--elements", "2").json["jobs"]
    ]
    # Ann and Bob disagree.
    until(lambda: sum("node3" in (why or "") and "," in why for why in reasons()) == 8, timeout=90)
    assert not (program.folder / "out").exists()
    lab.unpause("node4")
    done = waiting.wait()
    assert done.status == 0 and "in quarantine" in done.stderr, done
    assert [(program.folder / f"out/{index}/square").read_text() for index in range(1, 9)] == [
        f"{index**2}\n" for index in range(1, 9)
    ]
    nodes = {node["node"]: node for node in run(program, "job", "nodes", "--json").json["nodes"]}
    assert [nodes[name]["wrong_results"] for name in OWNERS] == [0, 0, 8, 0]
    assert nodes["node3"]["closed"].startswith("in quarantine: 8 wrong results")
    jobs = run(program, "job", "submit", "--wait", "--json", "--array", "1-12", "--", "sleep 1").json["jobs"]
    assert "node3" not in {job["node"] for job in jobs}


def test_the_node_enforces_its_owners_policy(lab, program):
    sh(
        lab,
        "node4",
        "mkdir -p /etc/gridtui; printf 'guests = grid\\ncpus = 0.5\\nmemory = 1G\\nwall = 1h\\n' >/etc/gridtui/policy",
    )
    if sh(
        lab, "node4", "[ -w /sys/fs/cgroup/cpu ] || ls -d /sys/fs/cgroup/cpu 2>/dev/null || :"
    ):  # read-only cgroups of version 1
        refused = run(program, "playbook", "run", "policy", "-w", "node4", status=1)
        assert "cannot enforce cpus" in refused.stdout + refused.stderr
        sh(
            lab,
            "node4",
            'for one in cpu cpuacct memory; do mount -o remount,bind,rw "/sys/fs/cgroup/$one"; done; '
            "systemctl daemon-reexec",
        )
    run(program, "playbook", "run", "policy", "-w", "node4")
    number = run(program, "job", "submit", "--where", "node4", "--", "true").stdout.split()[0]
    assert "its owner allows only 0.5 cpus" in run(program, "job", "explain", number, status=1).stdout
    run(program, "job", "cancel", number)
    run(program, "job", "submit", "--wait", "--where", "node4", "--cpus", "0.5", "--", "TOKEN=hunter2 uname")
    # A guest who does not use gridtui gets no more.
    lab.ssh("node4", "for i in 1 2; do setsid sha256sum /dev/zero </dev/null >/dev/null 2>&1 & done", user="grid")
    log = until(
        lambda: (text := sh(lab, "node4", "gridtui-policy log")).count("grid: runs sha256sum") == 2 and text, timeout=90
    )
    assert "started: TOKEN=*** uname" in log and "hunter2" not in log
    assert sum(map(float, sh(lab, "node4", "ps -C sha256sum -o pcpu=").split())) < 70
    sh(
        lab,
        "node4",
        "systemd-run --quiet --uid=grid --unit=stray sleep 1000; echo 'hours = never' >>/etc/gridtui/policy",
    )
    until(lambda: not sh(lab, "node4", "pgrep -U grid -f 'sha256sum|sleep 1000' || :"), timeout=90)
    number = run(program, "job", "submit", "--where", "node4", "--cpus", "0.5", "--", "true").stdout.split()[0]
    assert (
        "no jobs at this time; policy: 0.5 cpus, 1.0 GB, 1 h per job, hours never"
        in run(program, "job", "explain", number, status=1).stdout
    )
    run(program, "job", "cancel", number)
    run(program, "playbook", "run", "policy", "--undo", "-w", "node4")
    limits = sh(
        lab,
        "node4",
        "systemctl show user-$(id -u grid).slice -p CPUQuotaPerSecUSec -p MemoryMax --value; rm /etc/gridtui/policy",
    )
    assert limits.split() == ["infinity", "infinity"]


def test_a_rewritten_log_is_detected_with_its_entry(lab, program):
    run(program, "audit", "verify")
    run(program, "exec", "-w", "node[1,3]", "--", "touch /tmp/regret")
    run(program, "push", "mine.yaml", "/tmp/", "-w", "node2")
    changes = run(program, "audit", "--json").json["changes"]
    assert {change["kind"] for change in changes} == {"playbook", "exec", "job", "push"}
    (log,) = run(program, "audit", "verify", "--json").json["logs"]
    assert log["entries"] == log["signed"] == log["witnessed"]
    rewrite_log(next(program.state.glob("gridtui/audit/*.log")), lab.key, "touch /tmp/regret", "uptime")
    run(program, "audit", "verify", "--offline")
    sh(lab, "node3", "rm /root/.local/state/gridtui/witness")  # an accomplice
    lab.pause("node4")
    (problem,) = run(program, "audit", "verify", "--json", status=1).json["logs"][0]["problems"]
    entry = changes[-2]["entry"]
    assert (problem["kind"], problem["entry"]) == ("rewritten", entry - 1)
    assert problem["text"].endswith(f"node1 witnessed another hash; entry {entry} now reads: exec uptime")
