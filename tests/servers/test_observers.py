"""Random faults, repairs, reboots and mutes, compared with a model.

They are seen by a changing mix of checks, `watch` and the dashboard.

The programs are real and are killed with SIGKILL. `GRIDTUI_TEST_SEEDS=20` runs more sequences.
"""

import contextlib
import json
import os
import pty
import random
import re
import subprocess
import sys
import threading
import time
from collections import Counter

import pytest

from tests.waiting import until

from ..thresholds import HOST_RULES, disable_rules
from .test_watch import site  # noqa: F401

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

WORDS = {"reach": "down: ", "disk": "% full", "clock": "clock"}
STEPS = 70


class NodeModel:
    """What the manual promises for one node."""

    def __init__(self):
        self.faults = set()
        self.confirmed = set()
        self.doubted = set()  # the last observation contradicted `confirmed`
        self.mute = ""
        self.acknowledged = set()
        self.boot = 0
        self.noticed_boots = set()
        self.silenced_boots = set()
        self.announced = {"mail": set(), "phone": set()}
        self.reported_boots = {"mail": {0}, "phone": {0}}
        self.messages = {"mail": Counter(), "phone": Counter()}

    @property
    def visible(self):
        return {"reach"} if "reach" in self.faults else self.faults

    @property
    def verdict(self):
        return {"reach"} if "reach" in self.confirmed else self.confirmed

    def reboot(self):
        self.boot += 1
        if self.mute == "silence":
            self.silenced_boots.add(self.boot)

    def set_mute(self, kind):
        self.mute = kind
        self.silenced_boots = set()
        self.acknowledged = set(self.visible) if kind == "ack" else set()

    def observe(self):
        """Two observations in a row change a problem, whoever makes them.

        While a node is down, its other problems rest.
        """
        for rule in WORDS:
            if rule != "reach" and "reach" in self.faults | self.confirmed:
                break
            if (rule in self.faults) == (rule in self.confirmed):
                self.doubted.discard(rule)
            elif rule in self.doubted:
                self.confirmed ^= {rule}
                self.doubted.discard(rule)
            else:
                self.doubted.add(rule)
        if "reach" not in self.faults:
            self.noticed_boots.add(self.boot)

    def announce(self, channel):
        announced = self.announced[channel]
        messages = self.messages[channel]
        if self.mute in ("", "ack"):
            new = self.verdict - self.doubted - self.acknowledged - announced
            messages.update(f"+{rule}" for rule in new)
            announced |= new
        is_waiting = channel == "mail" and self.verdict and self.verdict <= self.doubted
        if "reach" not in self.confirmed and not is_waiting:
            ended = announced - self.confirmed - self.doubted
            messages.update(f"-{rule}" for rule in ended)
            announced -= ended
        if "reach" not in self.confirmed | self.faults:
            if self.mute != "maintenance":
                messages.update("boot" for _ in self.noticed_boots - self.reported_boots[channel] - self.silenced_boots)
            self.reported_boots[channel] |= self.noticed_boots


HURRIED = """
import runpy
from gridtui.monitor.notify import live
live.POLL_INTERVAL, live.SETTLE_TIME, live.IDLE_INTERVAL, live.WARM_UP = 0.1, 0.1, 0.3, 2
runpy.run_module("gridtui", run_name="__main__")
"""


def find_rule(text):
    own_text, _, _ = text.partition("; not resolved: ")
    (rule,) = (rule for rule, word in WORDS.items() if word in own_text)
    return rule


class Observers:
    def __init__(self, site, rng):  # noqa: F811
        self.site = site
        self.rng = rng
        self.monitors = {}
        self.models = {name: NodeModel() for name in site.names}
        self.mail = {name: Counter() for name in site.names}
        self.starts = {}

    def toggle_fault(self, name):
        model = self.models[name]
        rule = self.rng.choice(list(WORDS))
        machine = self.site.hosts[name].machine
        if rule in model.acknowledged:  # when an acknowledgement ends by itself is tested elsewhere
            return self.toggle_mute(name)
        model.faults ^= {rule}
        self.starts.pop((name, rule), None)
        machine.full, machine.clock = "disk" in model.faults, 500.0 * ("clock" in model.faults)
        if rule == "reach":
            self.site.switch([name], rule not in model.faults)
        return None

    def reboot(self, name):
        self.models[name].reboot()
        self.site._loop.call_soon_threadsafe(self.site.hosts[name].machine.boot, time.time())
        time.sleep(0.5)  # the time of a boot is known only as exactly as the age of a sample

    def toggle_mute(self, name):
        model = self.models[name]
        kind = (
            ""
            if model.mute
            else self.rng.choice(
                ["maintenance", "silence", *["ack"] * bool(model.visible <= model.verdict and model.visible)]
            )
        )
        assert self.site.program.run(*([kind] if kind else [model.mute, "--end"]), name).status == 0
        model.set_mute(kind)
        time.sleep(1.5 * bool(self.monitors))  # monitors follow within a second

    def toggle_watch(self, _):
        self.toggle_monitor("watch")

    def toggle_dashboard(self, _):
        self.toggle_monitor()

    def toggle_monitor(self, *words):
        if process := self.monitors.pop(words, None):
            process.kill()
            process.wait()
            return
        ours, theirs = pty.openpty()
        streams = dict.fromkeys(("stdin", "stdout", "stderr"), theirs)
        seen = bytearray()
        self.monitors[words] = subprocess.Popen(
            [sys.executable, "-c", HURRIED, *words], env=self.site.program.env, **streams
        )
        os.close(theirs)

        def drain():
            with contextlib.suppress(OSError), open(ours, "rb", 0) as screen:
                while data := screen.read(1 << 16):
                    seen.extend(data)

        threading.Thread(target=drain).start()
        until(lambda: (b"monitoring 2" if words else self.site.names[0].encode()) in seen, lambda: seen)

    def check(self, *words):
        done = self.site.program.run("check", "--json", *words, fresh=bool(self.monitors))
        assert done.stderr == ""
        for node in done.json["nodes"]:
            self.models[node["name"]].observe()
        return done.json

    def check_by_hand(self, name):
        words = self.rng.choice([(), (name,), ("--direct",), ("--warn", "uptime=0:")])
        for node in self.check(*words)["nodes"]:
            model = self.models[node["name"]]
            assert {reason["rule"] for reason in node["reasons"]} == model.visible
            for reason in (reason for reason in node["reasons"] if reason["rule"] in model.verdict):
                # Two monitors may have seen a problem begin a moment apart.
                assert (
                    abs(self.starts.setdefault((node["name"], reason["rule"]), reason["since"]) - reason["since"]) < 5
                )

    def check_by_cron(self, _):
        report = self.check("--changed")
        for node in report["nodes"]:
            model = self.models[node["name"]]
            mail = self.mail[node["name"]]
            assert {reason["rule"] for reason in node["reasons"] if not reason["soft"]} == model.verdict
            model.announce("mail")
            model.announce("phone")
            news = model.messages["mail"] - mail
            assert node["changed"] == bool(news.keys() - {"boot"}), (node, news)
            assert {f"-{find_rule(text)}" for text in node["ended"]} == {key for key in news if key[0] == "-"}
            assert [reboot["node"] for reboot in report["reboots"]].count(node["name"]) == news["boot"]
            mail += news

    def read_phone(self):
        received = {name: Counter() for name in self.models}
        for line in (line for message in self.site.http.messages for line in message["message"].splitlines()[:-2]):
            word = line.split()[0]
            kind = "boot" if word == "REBOOTED" else {"CRITICAL": "+", "RESOLVED": "-"}[word] + find_rule(line)
            for name in re.findall("|".join(self.models), line):
                received[name][kind] += 1
        return received

    def is_remembered(self):
        (path,) = (self.site.program.state / "gridtui").glob("nodes-*.json")
        return all(
            {reason["rule"] for reason in entry["memory"]["reasons"]} == self.models[name].visible
            and not any(reason["soft"] or "in a row" in reason["text"] for reason in entry["memory"]["reasons"])
            and len(entry["counters"]["commands"]["reboots"]) == len(self.models[name].noticed_boots) - 1
            for name, entry in json.loads(path.read_text())["nodes"].items()
        )

    def settle(self):
        if self.monitors:
            for model in self.models.values():
                for _ in range(3):
                    model.observe()
                model.announce("phone")
            until(self.is_remembered)
            time.sleep(1.5 * len(self.monitors))  # for the slower one, and for messages that must not come
        expected = {name: model.messages["phone"] for name, model in self.models.items()}
        until(lambda: self.read_phone() == expected, lambda: (expected, self.site.http.messages), 20)


@pytest.mark.parametrize("seed", range(int(os.environ.get("GRIDTUI_TEST_SEEDS", "1"))))
def test_all_observers_agree_and_announce_each_problem_once(site, seed):  # noqa: F811
    site.start_nodes(2)
    site.settings.write_text(
        "[intervals]\nfast = 0.2\nslow = 0.2\n[ssh]\nbackoff = 0.1\nbackoff_max = 0.2\n"
        "[notify]\nlimit = 1000\n[posture]\ncheck = false\n"
        + disable_rules({*HOST_RULES, "flapping"} - WORDS.keys())
        + "clock = {warn = '-100:100', crit = '-100:100'}\n"
    )
    site.services.write_text(site.http.url)
    rng = random.Random(seed)
    run = Observers(site, rng)
    run.check_by_cron("")
    try:
        for _ in range(STEPS):
            weights = {
                run.toggle_fault: 5,
                run.reboot: 1,
                run.toggle_mute: 2,
                run.check_by_hand: 4,
                run.check_by_cron: 5,
            }
            weights[run.toggle_watch] = 4 if ("watch",) in run.monitors else 1
            weights[run.toggle_dashboard] = 4 if () in run.monitors else 1
            (action,), name = rng.choices(list(weights), list(weights.values())), rng.choice(site.names)
            sys.stdout.write(f"{action.__name__} {name} {list(run.monitors)} {vars(run.models[name])}\n")
            action(name)
            run.settle()
    finally:
        for words in list(run.monitors):
            run.toggle_monitor(*words)
    assert site.http.messages
