"""The variable gridtui_users. tests/lab/test_week.py applies it."""

import datetime
import runpy
from pathlib import Path
from types import SimpleNamespace

import pytest
from ansible.errors import AnsibleFilterError

PATH = Path(__file__).parents[2] / "playbooks/roles/users/filter_plugins/gridtui_people.py"
people = SimpleNamespace(**runpy.run_path(str(PATH)))
KEY = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAI" + "A" * 43


@pytest.mark.parametrize(
    ("field", "given", "meant"),
    [
        ("keys", f"\ufeff{KEY} ann\r\n# old\r\n", [f"{KEY} ann"]),
        ("keys", [f'from="10.*" {KEY}'], [f'from="10.*" {KEY}']),
        ("keys", (line := f'restrict,No-X11-Forwarding,command="echo \\"a, b\\"" {KEY}'), [line]),
        ("groups", "docker, video", ["docker", "video"]),
        ("sudo", True, "yes"),
        ("sudo", "NOPASSWD", "nopasswd"),
        ("expires", datetime.date(1970, 2, 1), 31),
    ],
)
def test_spellings(field, given, meant):
    assert people.parse_people({"ann": {field: given}})[0][field] == meant


@pytest.mark.parametrize(
    ("value", "error"),
    [
        (["ann"], "needs a login name"),
        ({"jane doe": {}}, "needs a login name"),
        ({"../ann": {"state": "locked"}}, "needs a login name"),
        ([{"name": "-r"}], "`-r` in gridtui_users; it needs a login name"),
        ([{"name": "ann"}, {"name": "ann"}], "the name ann appears twice"),
        ({"ann": {"uid": 2000}, "bob": {"uid": 2000}}, "the uid 2000 appears twice"),
        ({"ann": {"group": "video"}}, "invalid field `group` of ann in gridtui_users; use groups"),
        ({"ann": {"keys": KEY[:-8]}}, "invalid key of ann"),
        ({"ann": {"keys": f"no-ptty {KEY}"}}, "invalid key option of ann"),
        ({"ann": {"keys": f"from=10.* {KEY}"}}, "invalid key option of ann"),
        ({"ann": {"keys": f"restrict, pty {KEY}"}}, "invalid key option of ann"),
        ({"ann": {"keys": "ann.pub"}}, "invalid key of ann"),
        ({"ann": {"expires": "2027-02-30"}}, "2027-02-30 is no date"),
        ({"ann": {"password": "hunter2"}}, "give a hash"),
        ({"ann": {"uid": 0}}, "invalid uid"),
        ({"ann": {"state": "gone"}}, "use present or locked"),
    ],
)
def test_mistakes(value, error):
    with pytest.raises(AnsibleFilterError, match=error):
        people.parse_people(value)


def test_a_person_gets_the_uid_of_most_nodes_and_a_leaver_is_locked_everywhere():
    leavers = people.find_states([{"bob": {"state": "locked"}, "ann": {"state": "locked"}}, {"ann": None}])["leavers"]
    ann, bob = people.complete_people(people.parse_people({"ann": None}), leavers, ["ann:x:5:", *["ann:x:7:"] * 2])
    assert (ann["new_uid"], ann["locked"], bob["name"], bob["locked"]) == (7, False, "bob", True)
