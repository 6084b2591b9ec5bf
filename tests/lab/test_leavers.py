"""A leaver's key opens no account, and nothing brings it back unasked."""

import json
import subprocess
from pathlib import Path

import pytest

from gridtui.provision.scripts import AUTHORIZE_SCRIPT
from gridtui.ssh import quote
from tests.program import Program
from tests.ssh.openssh import keygen, public

from .chores import sh
from .directory import run, write

pytestmark = [pytest.mark.timeout(300), pytest.mark.invariant]

ACCOUNTS = ["root", "lab", "grid", "deploy"]
SHARE = """
useradd -m -p '*' deploy
echo 'Include deploy.conf' >>/etc/ssh/sshd_config
echo 'Match User deploy
AuthorizedKeysFile /etc/ssh/keys-%u' >/etc/ssh/deploy.conf
systemctl reload ssh
echo "no-pty,environment=\\"A=AAAA\\" $key" >/etc/ssh/keys-deploy
echo "$key" >>/root/.ssh/authorized_keys2
echo "${key% *} another comment" >>/home/lab/.ssh/authorized_keys
printf '%s\\n' '# begin gridtui' "$key" '# end gridtui' >>/home/grid/.ssh/authorized_keys
install -o root -g lab -m 640 /root/.ssh/authorized_keys2 /home/lab/.ssh/authorized_keys2
chown -R root: /home/grid/.ssh
chmod -R a+rX /home/grid/.ssh
"""
FILES = "/etc/ssh/keys-deploy /root/.ssh/auth* /home/lab/.ssh/auth* /home/grid/.ssh/auth*"
STATE = f"stat -c '%n %U %G %a' {FILES}; cat {FILES} | sort"


def test_a_leavers_key(lab, tmp_path):
    identity = keygen(tmp_path / "ann")
    key = f"{' '.join(public(identity).split()[:2])} ann"
    own_key = public(lab.key)
    before = sh(lab, "node1", f"key={quote(key)}; {SHARE} {STATE}")

    def list_opened():
        options = ["-F", "none", "-oBatchMode=yes", "-oIdentityAgent=none", "-i", identity]
        options.append(f"-oUserKnownHostsFile={lab.inventory.with_name('known_hosts')}")
        logins = {name: ["ssh", *options, f"{name}@{lab.node('node1').address}", "true"] for name in ACCOUNTS}
        return [name for name, words in logins.items() if not subprocess.run(words, capture_output=True).returncode]

    with Program(tmp_path) as program:

        def play(people, *words, status=0):
            inventory = program.inventory(f"{lab.inventory.read_text()}    gridtui_users: {json.dumps(people)}\n")
            done = program.run("-i", inventory, "playbook", "run", "-w", "node1", *words)
            assert done.status == status, done
            return done.stdout + done.stderr

        leaver = {"ann": {"keys": [key], "state": "absent"}}
        assert list_opened() == ACCOUNTS
        preview = play(leaver, "users", "--dry-run")
        assert all(f"ann: revoke the key in {name} (" in preview for name in ACCOUNTS), preview
        assert sh(lab, "node1", STATE) == before

        sh(lab, "node1", "install -d -o deploy ~deploy/.ssh; chmod o+w /etc/ssh/keys-deploy")
        output = play(leaver | {"deploy": {"keys": [key]}}, "users")
        assert "deploy: does not get the key of the leaver ann" in output
        assert "anyone can write to /etc/ssh/keys-deploy" in output
        sh(lab, "node1", "chmod o-w /etc/ssh/keys-deploy")
        assert list_opened() == []

        variables = json.dumps({"base_authorized_keys": [key], "base_replace_keys": False, "base_packages": []})
        assert "grid does not get the key of ann" in play({}, "base", "-e", variables)
        provision = f"echo {quote(key)} | runuser -u lab -- sh -c {quote(AUTHORIZE_SCRIPT)} 2>&1"
        assert "a leaver's key" in sh(lab, "node1", provision, check=False)
        assert list_opened() == []

        output = play({"bob": {"keys": [own_key], "state": "absent"}}, "users", status=1)
        assert "bob: the key still opens lab" in output
        assert "restores the keys of ann" in play({}, "users", "--undo")
        assert sh(lab, "node1", STATE) == before


def test_a_key_keeps_the_options_that_someone_has_set(lab, tmp_path):
    key = public(keygen(tmp_path / "cy")).strip()
    file = "/home/cy/.ssh/authorized_keys"
    with Program(tmp_path) as program:

        def play(line):
            people = json.dumps({"gridtui_users": {"cy": {"keys": [line]}}})
            done = program.run("-i", lab.inventory, "playbook", "run", "users", "-w", "node1", "-e", people)
            assert done.status == 0, done
            return done.stdout + done.stderr, sh(lab, "node1", f"grep AAAA {file}").strip()

        play(key)
        sh(lab, "node1", f"sed -i 's/^ssh-/restrict,command=\"echo a\" &/' {file}")
        output, line = play(key)
        assert line == f'restrict,command="echo a" {key}' and "a key keeps the options" in output
        output, line = play(f"no-pty {key}")
        assert line == f"no-pty {key}" and "a key loses the options" in output
        assert play(key)[1] == key


@pytest.mark.parametrize(("name", "options"), [("di", ""), ("ed", "restrict ")])
def test_a_leaver_who_comes_back_keeps_the_earlier_line(lab, tmp_path, name, options):
    key = public(keygen(tmp_path / name)).strip()
    own = f"mkdir ~/.ssh; echo {quote(options + key)} >~/.ssh/authorized_keys"
    sh(lab, "node1", f"useradd -m {name}; runuser -u {name} -- sh -c {quote(own)}")
    with Program(tmp_path) as program:

        def play(state, *words):
            people = json.dumps({"gridtui_users": {name: {"keys": [key], "state": state}}})
            done = program.run("-i", lab.inventory, "playbook", "run", "users", "-w", "node1", "-e", people, *words)
            assert done.status == 0, done
            return set(sh(lab, "node1", f"grep -v '^#' /home/{name}/.ssh/authorized_keys || true").splitlines())

        assert play("locked") == set()
        assert play("present") == {options + key}
        assert play("present", "--undo") == {options + key}


def test_an_undo_follows_what_people_have_done_to_the_accounts(lab, tmp_path):
    keys = {name: public(keygen(tmp_path / name)).strip() for name in ("joe", "gus", "fay", "kim", "lee")}
    restricted = f"restrict {keys['fay']}"
    for name, line in (("joe", keys["joe"]), ("gus", "# none"), ("fay", restricted)):
        own = f"mkdir ~/.ssh; echo {quote(line)} >~/.ssh/authorized_keys"
        sh(lab, "node2", f"useradd -m {name}; runuser -u {name} -- sh -c {quote(own)}")

    def read_keys(name):
        return set(sh(lab, "node2", f"grep AAAA /home/{name}/.ssh/authorized_keys || true").splitlines())

    with Program(tmp_path) as program:
        people = json.dumps({"gridtui_users": {name: {"keys": [key]} for name, key in keys.items()}})
        words = "-i", lab.inventory, "playbook", "run", "users", "-w", "node2", "-e", people
        assert program.run(*words).status == 0
        assert read_keys("fay") == {restricted}

        sh(lab, "node2", "sed -i 1d /home/joe/.ssh/authorized_keys; sed -i '/^#/d' /home/gus/.ssh/authorized_keys")
        sh(lab, "node2", "usermod -l kimberly kim; userdel -r lee; useradd -m lee")
        undone = program.run(*words, "--undo")
        assert undone.status == 1 and "renamed to kimberly" in undone.stdout + undone.stderr
        assert [read_keys(name) for name in ("joe", "gus", "fay")] == [{keys["joe"]}, set(), {restricted}]
        sh(lab, "node2", "id lee && usermod -l kim kimberly")
        assert program.run(*words, "--undo").status == 0
        sh(lab, "node2", "! id kim")


def test_random_lists_lift_no_limit_and_are_undone(lab):
    here = Path(__file__).parent
    script = write("/root/people.py", (here.parents[1] / "playbooks/roles/users/library/gridtui_people.py").read_text())
    script += write("/root/random_people.py", (here / "random_people.py").read_text())
    script += "python3 /root/random_people.py /root/people.py $(seq 11 20)"
    assert run(lab, "node3", script).split() == [str(seed) for seed in range(11, 21)]


def test_keys_that_the_login_cannot_read_are_unknown(lab, tmp_path):
    sh(
        lab,
        "node2",
        "useradd -m dora; chmod 755 /home/dora; install -D -m 600 /etc/hosts /home/dora/.ssh/authorized_keys",
    )
    with Program(tmp_path) as program:
        inventory = program.inventory(lab.inventory_as("grid"))
        done = program.run("-i", inventory, "users", "-w", "node2", "--json")
    accounts = {account["name"]: account for account in done.json["nodes"][0]["accounts"]}
    assert accounts["dora"]["keys"] is None
    assert accounts["grid"]["keys"]


def test_a_match_block_in_an_included_file_counts(lab, tmp_path):
    script = """
        for name in erik fred; do
            useradd -m -p '*' $name
            install -D -o $name -m 600 /home/lab/.ssh/authorized_keys /home/$name/.ssh/authorized_keys
        done
        echo 'Include more.conf' >>/etc/ssh/sshd_config
        printf 'Match User erik\\nDenyUsers erik\\n' >/etc/ssh/more.conf
    """
    sh(lab, "node2", script)
    with Program(tmp_path) as program:
        done = program.run("-i", lab.inventory, "users", "-w", "node2")
    refused = [line.split()[0] for line in done.stdout.splitlines() if "DenyUsers" in line]
    assert refused == ["erik"] and "fred" in done.stdout, done
