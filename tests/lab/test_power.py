"""Wake and sleep. A listener on the lab's network starts a container when its magic packet arrives."""

import json
import socket
import threading

import pytest
import yaml

from ..program import Program
from ..waiting import until
from .lab import SUBNET

pytestmark = pytest.mark.timeout(180)


@pytest.fixture
def packets(lab):
    """The senders of the magic packets that have started a node."""
    names = {
        bytes.fromhex(lab.run(node.name, ["cat", "/sys/class/net/eth0/address"]).stdout.replace(":", "")): node.name
        for node in lab.nodes
    }
    senders = []
    done = threading.Event()

    def listen():
        while not done.is_set():
            try:
                data, (sender, _) = listener.recvfrom(200)
            except TimeoutError:
                continue
            if (name := names.get(data[6:12])) and data == b"\xff" * 6 + data[6:12] * 16:
                senders.append(sender)
                if lab.states()[name] != "running":
                    lab.start(name, wait=False)

    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as listener:
        listener.bind((str(SUBNET.broadcast_address), 9))
        listener.settimeout(0.2)
        (thread := threading.Thread(target=listen)).start()
        yield senders
        done.set()
        thread.join()


@pytest.fixture
def program(tmp_path):
    with Program(tmp_path) as program:
        (tmp_path / "config.toml").write_text("[jobs]\nsleep_after = 4\n[posture]\ncheck = false\n")
        program.env["GRIDTUI_CONFIG"] = str(tmp_path / "config.toml")
        yield program


def use(program, lab, **hosts):
    group = yaml.safe_load(lab.inventory.read_text())["lab"]
    group["vars"]["gridtui_slots"] = 2
    for name, variables in hosts.items():
        group["hosts"][name] |= variables
    program.env["GRIDTUI_INVENTORY"] = str(program.inventory(json.dumps({"lab": group})))


def test_a_node_wakes_for_its_jobs_and_sleeps_again(lab, program, packets):
    use(program, lab, node2={"gridtui_power": "auto"}, node3={"gridtui_power": "auto"})
    assert program.run("facts").status == 0
    lab.stop("node2")
    program.run("job", "submit", "--array", "1-3", "--where", "node2", "--", "hostname")
    dispatcher = program.start("job", "dispatch", "--standby")
    done = program.run("job", "wait")
    assert done.status == 0, (done, dispatcher.so_far())
    assert packets
    until(lambda: lab.states()["node2"] == "exited", timeout=60)
    assert lab.states()["node3"] == "running", "gridtui has not woken it"
    report = program.run("check", "--json", "node2")
    assert (report.status, report.json["counts"]["asleep"]) == (0, 1), report
    assert "node2" not in program.run("alerts", "node2").stdout
    assert program.run("wake", "state=asleep").stdout.startswith("node2: awake after")


def test_a_node_in_use_stays_awake_and_one_that_does_not_wake_is_an_alert(lab, program):
    use(program, lab)
    for command, reason in (
        ("script -qc 'sleep 30' /dev/null", "root has a terminal"),
        ("sha256sum /dev/zero", "programs use"),
    ):
        lab.run("node2", ["systemd-run", "--unit=busy", "--collect", "timeout", "30", "sh", "-c", command])
        done = program.run("sleep", "node2")
        assert (done.status, reason in done.stdout) == (1, True), done
        lab.run("node2", ["systemctl", "stop", "busy"])
    assert program.run("sleep", "--dry-run", "node2").stdout == "node2: would run systemctl poweroff\n"
    done = program.run("sleep", "node2")
    assert done.stdout == "node2: powered off, because it cannot suspend\n", done
    assert "asleep" in (done := program.run("check", "node2")).stdout
    assert done.status == 0
    done = program.run("wake", "--timeout", "3", "node2")
    assert done.status == 1
    assert "no login within 3 s after Wake-on-LAN from this machine" in done.stdout
    assert program.run("check", "node2").status == 2


def test_a_neighbour_sends_the_packet(lab, program, packets, tmp_path):
    use(program, lab)
    program.run("facts", "node2")
    lab.stop("node2")
    # This machine then has no address on the node's network.
    code = "import gridtui.ping as ping; ping.find_source_address = lambda _: None"
    (tmp_path / "sitecustomize.py").write_text(code)
    done = program.run("wake", "node2", fresh=True, env={"PYTHONPATH": str(tmp_path)})
    assert done.status == 0, done
    assert set(packets) <= {node.address for node in lab.nodes}


def test_commands_replace_both(lab, program):
    container = lab.node("node2").container.replace("node2", "$1")
    use(
        program,
        lab,
        node2={
            "gridtui_sleep_command": f"docker kill {container}",
            "gridtui_wake_command": f"docker start {container}",
        },
    )
    assert program.run("sleep", "node2").stdout == "node2: asleep\n"
    assert lab.states()["node2"] == "exited"
    assert program.run("wake", "--json", "node[1-2]").json["nodes"][1]["changed"]
