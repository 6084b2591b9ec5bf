"""A day's work in a real terminal, with a third of the nodes off: repair a web shop, then use and extend the fleet.

Every step is checked on the screen and, where it has an effect, on the nodes or in local files.
"""

import re
import sys
import time
import urllib.request

import pytest

from gridtui.tui.kit.base_app import TYPING_PAUSE

from ..cli.terminal import Terminal
from ..program import Program
from ..thresholds import disable_rules

LOGIN = "root"  # an administrator edits and publishes system files
pytestmark = pytest.mark.timeout(180)

INSTALL_SHOP = """
mkdir -p /srv/shop && hostname > /srv/shop/index.html
printf '# the shop\nPORT=%s\n' "$1" > /etc/shop.conf && chmod 640 /etc/shop.conf
printf '[Service]\nEnvironmentFile=/etc/shop.conf\n\
ExecStart=python3 -um http.server -b 127.0.0.1 -d /srv/shop $PORT\n' \
    > /etc/systemd/system/shop.service
systemctl daemon-reload && systemctl start shop
"""
SETTINGS = """
[dashboard.commands.sign]
command = "echo {node} {text} > /root/sign"
key = "f6"
parameters = { text = "open" }
confirm = true

""" + disable_rules()


class Desk:
    def __init__(self, lab, terminal, folder):
        self.lab = lab
        self.terminal = terminal
        self.folder = folder
        self.press = terminal.press
        self.type = terminal.type

    def see(self, *patterns):
        """Wait for each pattern in turn, and return the last match."""
        found = []
        for pattern in patterns:
            self.until(
                lambda pattern=pattern: found.append(re.search(pattern, self.terminal.screen())) or found[-1], pattern
            )
        return found[-1]

    def until(self, holds, what=""):
        self.terminal.until(holds, 90, what)

    def go_home(self):
        self.type(":show_table")
        self.see("NODE +STATE +AGE")

    def read(self, path):
        return [self.lab.run(name, ["cat", path], check=False).stdout for name in ("node1", "node2")]


def test_a_day(lab, tmp_path):
    lab.run("node1", ["sh", "-c", INSTALL_SHOP, "sh", "eighty"])
    lab.run("node2", ["sh", "-c", INSTALL_SHOP, "sh", "80"])
    lab.stop("node3")
    with Program(tmp_path) as program:
        program.settings(SETTINGS)
        inventory = program.inventory(
            f"# the rack\n{lab.inventory.read_text()}    gridtui_slots: 2  # whatever the load\n"
        )
        env = {**program.env, "VISUAL": "sed -i s/eighty/80/", "TMUX_TMPDIR": str(tmp_path), "COLUMNS": "", "LINES": ""}
        with Terminal(tmp_path, width=120, height=40, env=env) as terminal:
            terminal.type(f"cd {tmp_path}")
            before = terminal.modes()
            terminal.run([sys.executable, "-m", "gridtui", "-i", inventory])
            desk = Desk(lab, terminal, tmp_path)
            for step in (find_the_cause, repair, visit_the_shop, publish, compute, use_shells):
                step(desk)
                desk.go_home()
            extend_the_fleet(desk, inventory)
            desk.press("A")
            desk.see("shop.conf", "start shop.service", "spare")
            desk.press("q")
            desk.see("exit=0")
            assert terminal.modes() == before


def find_the_cause(desk):
    desk.see(r"node1 +▲ warning .*shop", r"node2 +● up", r"node3 +✖ down")
    desk.press("*")
    desk.type(":logs shop")
    desk.see(r"node1 .*invalid int value: 'eighty'", r"node2 .*Serving HTTP", "node3")
    desk.type("/eighty")
    desk.see(r"\b1 of \d+ lines")
    desk.press("s", "C-u")
    desk.type("cause.log")
    desk.see("saved 1 line")
    assert "'eighty'" in (desk.folder / "cause.log").read_text()


def repair(desk):
    desk.press("U")
    desk.type(":node node1")
    desk.type(":files /etc/shop.conf")
    desk.see("PORT=eighty")
    desk.press("=")
    desk.see("2 versions on 2 of 3 nodes")
    desk.press("BSpace", "e")
    desk.see("-PORT=eighty", r"\+PORT=80", "not saved yet")
    assert "eighty" in desk.read("/etc/shop.conf")[0]
    time.sleep(TYPING_PAUSE)  # keys right after `e` count as meant for the editor
    desk.press("w")
    desk.see("saved node1:/etc/shop.conf")
    assert desk.read("/etc/shop.conf") == ["# the shop\nPORT=80\n"] * 2
    assert desk.lab.run("node1", ["stat", "-c%a", "/etc/shop.conf"]).stdout == "640\n"
    desk.press("d")
    desk.type("copies")
    desk.see("saved from 1 of 1 node")
    assert (desk.folder / "copies/node1/shop.conf").read_text() == "# the shop\nPORT=80\n"

    desk.go_home()
    desk.type(":services shop")
    desk.see(r"▌.*(node1.*failed|failed.*node1)", "running")
    desk.press("a")
    desk.see(r"Start shop.service on node1\?")
    desk.press("y")
    desk.see("start: done")
    desk.go_home()
    desk.see(r"node1 +● up")
    desk.type(":processes http.server")
    desk.see(r"node1 .*-d /srv/shop 80", r"node2 .*-d /srv/shop 80")


def visit_the_shop(desk):
    desk.type(":node node1")
    desk.type(":logs shop")
    desk.see("Serving HTTP")
    desk.press("BSpace", "X", "W", "n")
    desk.type("80")
    url = desk.see("● listening", r"(http://127.0.0.1:\d+/)")[1]
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url, timeout=30) as reply:
        assert reply.read() == b"node1\n"
    desk.press("Y", "2")
    desk.see("URL sent to the clipboard")
    assert desk.terminal._tmux("show-buffer") == url


def publish(desk):
    (desk.folder / "prices.txt").write_text("tea 3\n")
    desk.type(":mark node[1-2]")
    desk.press("P", "pri", "Tab")
    desk.type("")
    desk.press("/srv/shop/", "F3")
    desk.see("2 would change", "r to apply")
    assert desk.read("/srv/shop/prices.txt") == ["", ""]
    desk.press("r")
    desk.see("● 2 ok")
    assert desk.read("/srv/shop/prices.txt") == ["tea 3\n"] * 2

    desk.go_home()
    desk.press("F6", "C-u")
    desk.type("it's $(open)")
    desk.see(r"Run sign\?")
    desk.press("y")
    desk.see("● 2 ok")
    assert desk.read("/root/sign") == ["node1 it's $(open)\n", "node2 it's $(open)\n"]


def compute(desk):
    desk.press("J", "n")
    desk.type("echo $((6 * 7))")
    desk.see("submitted job 1", "succeeded", r"\s42\s")
    desk.press("d")
    desk.see("Download job 1")
    desk.press("Enter")
    desk.see("downloaded 1 log")
    assert (desk.folder / "job-1/job-1.log").read_text() == "42\n"


def use_shells(desk):
    desk.press("T")
    desk.see("typing in ALL 2 panes", "root@node1", "root@node2")
    desk.type("hostname > /root/typed; exit")
    desk.see("NODE +STATE +AGE")
    assert desk.read("/root/typed") == ["node1\n", "node2\n"]


def extend_the_fleet(desk, inventory):
    before = inventory.read_text()
    desk.press("U", "n", "spare", "Down")
    desk.type(re.findall(r"ansible_host: (\S+)", before)[1])
    desk.see(r"Add spare\?")
    desk.press("y")
    desk.see(r"spare +● up")
    assert re.sub(r" +spare:\n.*\n", "", inventory.read_text()) == before
    inventory.write_text(inventory.read_text().replace("spare", "extra"))
    desk.see(r"extra +● up")
