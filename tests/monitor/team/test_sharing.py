"""Clients and a watcher exchange mutes over a network that loses, repeats and delays. Each has a real file."""

import json
import random
import time
from contextlib import contextmanager
from dataclasses import replace

import pytest

from gridtui.model import MuteKind, Node, Reason, State, Verdict
from gridtui.monitor.health import mutes as rules
from gridtui.monitor.mutes import MuteStore
from gridtui.monitor.team import sharing
from gridtui.monitor.team.protocol import Answer, Request

NAMES = ("n1", "n2", "n3")
KINDS = (MuteKind.MAINTENANCE, MuteKind.SILENCED, MuteKind.DRAINED)


class Machine:
    """Each machine has other addresses for the nodes, as behind a jump host."""

    def __init__(self, login, folder, monkeypatch, names=NAMES):
        self.login = login
        self.folder = folder / login
        self._monkeypatch = monkeypatch
        self.nodes = {name: Node(name, f"{name}.{login}.example", watcher="n1") for name in names}
        self._store = MuteStore(self.nodes)

    @contextmanager
    def open(self):
        self._monkeypatch.setenv("XDG_STATE_HOME", str(self.folder))
        self._monkeypatch.setenv("SUDO_USER", f"{self.login}-at-home")
        self._store.refresh()
        yield self._store

    def mute(self, name, kind, why, seconds=None):
        with self.open() as store:
            seconds = seconds or (3600 if kind is MuteKind.SILENCED else None)
            store.add(store.build_mutes([self.nodes[name]], kind, seconds, why))

    def acknowledge(self, verdict):
        with self.open() as store:
            store.add(store.build_acknowledgements([self.nodes[verdict.node]], {verdict.node: verdict}, "known"))

    def end(self, name, kind):
        with self.open() as store:
            return {mute.why for mute in store.remove([name], [kind])}

    def list_open(self):
        with self.open() as store:
            return [mute for mute in store.list_all() if mute.ended is None and rules.is_active(mute, time.time())]

    def summarise(self):
        return {(mute.node, mute.kind, mute.who, mute.why) for mute in self.list_open()}

    def send(self):
        with self.open() as store:
            return sharing.collect_outbox(store.list_all(), store.notes, self.nodes, time.time())

    def receive(self, sent, answer):
        team = sharing.read_team_mutes(answer, self.nodes)
        with self.open() as store:
            store.change(lambda stored, notes: sharing.merge(stored, notes, "n1", sent, team))

    def sync(self, watcher):
        sent = self.send()
        self.receive(sent, watcher.answer(self.login, sent))


class Watcher(Machine):
    def __init__(self, *arguments, **options):
        super().__init__("watcher", *arguments, **options)
        self.verdicts = {}
        self.observed_since = {}
        self.paused_at = {}
        self.offset = 0.0
        self.log = []
        self._revision = 0

    def answer(self, login, sent):
        fields = json.loads(json.dumps(sharing.encode_outbox(sent)))
        return self.answer_fields(login, fields)

    def answer_fields(self, login, fields):
        request = Request("mutes", fields, self.offset, login)
        delivery = sharing.Delivery(
            request, self.nodes, self.verdicts, self.observed_since, time.time(), self.paused_at
        )
        self._revision += 1
        with self.open() as store:
            store.change(delivery.apply)
            reply = {"nodes": list(self.nodes), "revision": self._revision, "store": store.notes.store}
            reply |= {"declined": delivery.declined, "mutes": sharing.encode_team_mutes(store.list_all())}
        self.log += delivery.changes
        return Answer(json.loads(json.dumps(reply)), offset=self.offset, instance="first", login=login)


@pytest.fixture
def team(tmp_path, monkeypatch):
    return Watcher(tmp_path, monkeypatch), Machine("ada", tmp_path, monkeypatch), Machine("bo", tmp_path, monkeypatch)


def judge(node, *problems, since):
    reasons = tuple(Reason(rule=problem, state=State.CRITICAL, text=problem, since=since) for problem in problems)
    return Verdict(node, State.CRITICAL, since, reasons=reasons)


@pytest.mark.parametrize("seed", range(12))
def test_everyone_agrees_whatever_the_network_does(team, seed):
    """The model: a mute holds until somebody who sees it ends it, or its author replaces it."""
    chance = random.Random(seed)
    watcher, *people = team
    expected = {}  # by the comment, which is unique
    requests = []
    replies = []
    for step in range(120):
        person = chance.choice(people)
        name = chance.choice(NAMES[:2])
        kind = chance.choice(KINDS)
        action = chance.choice(["mute", "end", "send", "send", "arrive", "arrive", "return", "return"])
        if action == "mute":
            person.mute(name, kind, why=str(step))
            expected = {why: mute for why, mute in expected.items() if mute != (name, kind, person.login)}
            expected[str(step)] = (name, kind, person.login)
        elif action == "end":
            for why in person.end(name, kind):
                expected.pop(why, None)
        elif action == "send":
            requests.append((person, person.send()))
        elif action == "arrive" and requests:  # in any order, and any number of times
            sender, sent = chance.choice(requests[-6:])
            replies.append((sender, sent, watcher.answer(sender.login, sent)))
        elif action == "return" and replies:
            sender, sent, answer = chance.choice(replies[-6:])
            sender.receive(sent, answer)

    for person in [*people, *people]:
        person.sync(watcher)
    for machine in team:
        assert machine.summarise() == {(*mute, why) for why, mute in expected.items()}, machine.login
    assert [person.send() for person in people] == [sharing.Outbox()] * 2


def test_a_short_maintenance_does_not_cut_a_colleagues_short(team):
    watcher, ada, bo = team
    ada.mute("n2", MuteKind.MAINTENANCE, "power supply")
    ada.sync(watcher)
    bo.sync(watcher)
    bo.mute("n2", MuteKind.MAINTENANCE, "cable", seconds=300)
    bo.sync(watcher)
    assert {(mute.who, mute.until is None) for mute in watcher.list_open()} == {("ada", True), ("bo", False)}


def test_a_late_end_leaves_a_later_mute(team):
    watcher, ada, bo = team
    ada.mute("n2", MuteKind.MAINTENANCE, "first")
    ada.sync(watcher)
    bo.sync(watcher)
    bo.end("n2", MuteKind.MAINTENANCE)
    ada.mute("n2", MuteKind.MAINTENANCE, "second")
    ada.sync(watcher)
    bo.sync(watcher)
    assert bo.summarise() == watcher.summarise() == {("n2", MuteKind.MAINTENANCE, "ada", "second")}


def test_each_change_is_logged_once(team):
    watcher, ada, bo = team
    ada.mute("n2", MuteKind.SILENCED, "fans")
    sent = ada.send()
    for _ in range(2):
        watcher.answer("ada", sent)
    bo.sync(watcher)
    bo.end("n2", MuteKind.SILENCED)
    sent = bo.send()
    for _ in range(2):
        watcher.answer("bo", sent)
    assert [(change.node, change.mute and change.mute.why) for change in watcher.log] == [("n2", "fans"), ("n2", None)]


def test_an_end_counts_while_the_watcher_lacks_the_node(team):
    watcher, ada, _ = team
    ada.mute("n2", MuteKind.MAINTENANCE, "fans")
    ada.sync(watcher)
    node = watcher.nodes.pop("n2")
    ada.end("n2", MuteKind.MAINTENANCE)
    ada.sync(watcher)
    watcher.nodes["n2"] = node
    with watcher.open() as store:
        store.change(lambda stored, notes: list(stored))  # reads the file again, now with that node
    assert watcher.summarise() == set()


def test_a_node_that_the_watcher_lacks_stays_local(tmp_path, monkeypatch):
    watcher = Watcher(tmp_path, monkeypatch, names=NAMES[:2])
    ada = Machine("ada", tmp_path, monkeypatch)
    ada.mute("n3", MuteKind.MAINTENANCE, "mine")
    ada.sync(watcher)
    assert ada.summarise() == {("n3", MuteKind.MAINTENANCE, "ada-at-home", "mine")}
    assert watcher.summarise() == set()


@pytest.mark.parametrize(
    ("local_there", "local_here", "common"),
    [({"n2"}, {"n2"}, "n1 n3"), ({"n1"}, {"n2"}, "n1 n2 n3"), ({"n1", "n2"}, {"n1", "n2"}, "n1 n2 n3")],
)
def test_a_node_that_is_local_on_two_machines_is_not_one_machine(local_there, local_here, common):
    there, here = (
        {name: Node(name, name, local=name in local) for name in NAMES} for local in (local_there, local_here)
    )
    request = Request("mutes", {"local": sharing.list_local_nodes(here, "n1")}, 0.0, "ada")
    assert list(sharing.select_common_nodes(there, request)) == common.split()


def test_everyone_brings_their_mutes_to_a_watcher_that_has_lost_them(team):
    watcher, ada, bo = team
    ada.mute("n2", MuteKind.MAINTENANCE, "power supply")
    ada.sync(watcher)
    bo.sync(watcher)
    (watcher.folder / "gridtui/alerts.json").unlink()
    for person in (bo, bo, ada, ada, bo):
        person.sync(watcher)
    assert bo.summarise() == watcher.summarise() == {("n2", MuteKind.MAINTENANCE, "ada", "power supply")}


@pytest.mark.parametrize("offset", [-7200.0, 1800.0])
def test_a_silence_is_converted_between_clocks(team, offset):
    watcher, ada, _ = team
    watcher.offset = offset
    ada.mute("n2", MuteKind.SILENCED, "fans", seconds=9000)
    (own,) = ada.list_open()
    ada.sync(watcher)
    assert watcher.list_open()[0].until == pytest.approx(own.until + offset)
    assert ada.list_open()[0].until == pytest.approx(own.until)


@pytest.mark.parametrize(
    ("seen", "began", "observed_since", "shared", "private"),
    [
        ("mem reach", -600, -86400, "mem reach", ""),
        ("mem", -600, -86400, "mem", "reach"),  # only the laptop cannot reach the node
        ("", 0, -86400, "", "mem reach"),
        ("reach", 3000, -86400, "", "mem"),  # this is another outage, so it is not acknowledged anywhere
        ("reach", 30, -86400, "", "mem"),  # the node may have been repaired, and have failed again
        ("reach", 3005, 3000, "reach", "mem"),  # the watcher was down, and saw it at its start
        ("reach", 3020, 3000, "", "mem"),  # it saw the node healthy first
    ],
)
def test_an_acknowledgement_covers_only_what_the_watcher_sees_too(team, seen, began, observed_since, shared, private):
    """Times are seconds after the acknowledgement."""

    def list_problems(person, is_shared):
        return sorted(
            problem for mute in person.list_open() if mute.is_shared == is_shared for problem, _ in mute.rules
        )

    watcher, ada, bo = team
    now = time.time()
    watcher.observed_since = {"n2": now + observed_since}
    watcher.verdicts = {"n2": judge("n2", *seen.split(), since=now + began)}
    ada.acknowledge(judge("n2", "mem", "reach", since=now - 600))
    for person in (ada, ada, bo):
        person.sync(watcher)
    assert list_problems(bo, is_shared=True) == list_problems(ada, is_shared=True) == shared.split()
    assert list_problems(ada, is_shared=False) == private.split()


@pytest.mark.parametrize(
    ("remembered", "periods", "is_accepted"),
    [
        pytest.param(-5, [(300, 400)], True, id="it was down since the ack"),
        pytest.param(200, [(300, 400)], False, id="it saw the node healthy, and was restarted"),
        pytest.param(-5, [(5, 200), (300, 400)], False, id="it saw the node healthy, and was frozen"),
        pytest.param(-900, [(-800, -5), (270, 271), (300, 400)], True, id="it was frozen, and noticed that late"),
    ],
)
def test_a_late_acknowledgement_covers_no_problem_that_the_watcher_knows_as_new(team, remembered, periods, is_accepted):
    """Times are seconds after the acknowledgement. The watcher finds a problem at the start of its last period."""
    watcher, ada, bo = team
    now = time.time()
    observations = sharing.Observations()
    for start, end in periods:
        for second in range(start, end):
            observations.note(["n2"], now + second, recall=lambda name: now + remembered)
    watcher.observed_since, watcher.paused_at = observations.since, observations.paused_at
    watcher.verdicts = {"n2": judge("n2", "mem", since=now + 305)}
    ada.acknowledge(judge("n2", "mem", since=now - 600))
    for person in (ada, bo):
        person.sync(watcher)
    assert len(ada.list_open()) == len(bo.list_open()) == is_accepted


def test_a_second_acknowledgement_leaves_the_teams_first_one_to_the_watcher(team):
    watcher, ada, _ = team
    for problem in ("mem", "reach"):  # while a node is down, its other problems are not seen
        verdict = judge("n2", problem, since=time.time() - 600)
        watcher.verdicts = {"n2": verdict}
        ada.acknowledge(verdict)
        ada.sync(watcher)
    assert sorted((mute.rules[0][0], mute.is_shared) for mute in ada.list_open()) == [("mem", True), ("reach", True)]


@pytest.mark.parametrize(("has_watched", "still_open"), [(False, ["mem"]), (True, ["load", "mem"])])
def test_a_recovery_counts_for_the_team_if_the_watcher_has_missed_it(team, has_watched, still_open):
    watcher, ada, bo = team
    now = time.time()
    watcher.verdicts = {"n2": judge("n2", "load", "mem", since=now - 600)}
    ada.acknowledge(watcher.verdicts["n2"])
    ada.sync(watcher)
    bo.sync(watcher)
    with bo.open() as store:
        store.is_watcher_down = True
        store.note_problems(judge("n2", "load", since=now - 600))  # he has never seen the other problem
        store.end({("n2", "load"): time.time(), ("n2", "mem"): time.time()})
    watcher.observed_since = {"n2": now - 3600 if has_watched else now + 60}
    for person in (bo, ada):
        person.sync(watcher)
        assert [(sorted(dict(mute.rules)), mute.is_shared) for mute in person.list_open()] == [(still_open, True)]


@pytest.mark.parametrize(
    ("seen_ago", "watchers_view", "is_muted"),
    [(60, "scheduled", True), (60, "cancelled", False), (60, "never seen", False), (10, "never seen", True)],
)
def test_the_watcher_has_the_last_word_on_a_scheduled_reboot(team, seen_ago, watchers_view, is_muted):
    def schedule(machine, since):
        mute = rules.create_mute(machine.nodes["n2"], MuteKind.REBOOTING, since, now + 700, "", "scheduled")
        return replace(mute, is_scheduled=True)

    watcher, ada, _ = team
    now = time.time()
    with ada.open() as store:
        store.add([schedule(ada, now - seen_ago)])
    scheduled = schedule(watcher, now - 50)
    views = {"scheduled": [scheduled], "cancelled": [rules.mark_cancelled(scheduled, now - 20)], "never seen": []}
    with watcher.open() as store:
        store.add(views[watchers_view])
    ada.sync(watcher)
    assert bool(ada.list_open()) is is_muted


def test_the_end_of_a_reboot_reaches_the_watcher(team):
    watcher, ada, _ = team
    ada.mute("n2", MuteKind.REBOOTING, "", seconds=600)
    first = ada.send()
    ada.sync(watcher)
    with ada.open() as store:
        store.add([replace(store.get("n2")[0], ended=time.time(), is_shared=False)])
    ada.sync(watcher)
    watcher.answer("ada", first)  # a late copy of the start
    with watcher.open() as store:
        assert [(mute.who, mute.ended is not None) for mute in store.get("n2")] == [("ada", True)]


@pytest.mark.parametrize(
    "fields",
    [
        {"mutes": [], "ends": {}},
        {"mutes": {"a": None, "b": {"hush": "melted"}}, "ends": [None, 5, "", "silenced"]},
        {"mutes": {"x": {"hush": "silenced", "node": "n2", "place": "", "since": 1.0}}},
        {"mutes": {"other key": {"hush": "maintenance", "node": "n2", "place": "", "since": 1.0}}},
    ],
)
def test_nonsense_changes_nothing(team, fields):
    watcher, *_ = team
    for _ in range(2):
        answer = watcher.answer_fields("ada", fields)
    assert (watcher.summarise(), watcher.log) == (set(), [])
    assert answer.fields["declined"].keys() == set(fields["mutes"])


def test_the_name_is_the_logins_and_not_the_clients(team):
    watcher, ada, _ = team
    ada.mute("n2", MuteKind.MAINTENANCE, "x")
    watcher.answer("eve", ada.send())
    assert [mute.who for mute in watcher.list_open()] == ["eve"]
