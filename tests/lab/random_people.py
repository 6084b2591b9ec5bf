"""Applies random lists of people with the module of the playbook `users`, and undoes them. Runs on a node, as root.

Usage: python3 random_people.py MODULE SEED...
It prints each seed that has passed. It calls the module directly, because Ansible needs ten seconds for a step.
"""

import random
import runpy
import subprocess
import sys
import types
from pathlib import Path

NAMES = ["una", "vic", "wes"]
KEYS = [f"ssh-ed25519 AAAAC3Nza{letter * 8} key-{letter}" for letter in "pqrs"]
STEPS = 6


def load_module(path):
    basic = types.SimpleNamespace(AnsibleModule=None)
    sys.modules.update({"ansible": basic, "ansible.module_utils": basic, "ansible.module_utils.basic": basic})
    return runpy.run_path(path)


def apply(module, people, undo=False):
    options = {"login_group": "", "active": [], "undo": undo, "survey": [], "login": "lab", "own_keys": []}
    site = module["Site"](types.SimpleNamespace(check_mode=False, params={**options, "people": people}))
    site.apply(people)
    assert not site.problems, site.problems


def find_key_file(name):
    return Path(f"/home/{name}/.ssh/authorized_keys")


def read_keys():
    lines = {name: find_key_file(name).read_text().splitlines() for name in NAMES}
    return {name: {line for line in lines[name] if line and not line.startswith("#")} for name in NAMES}


def choose_person(chance, name):
    unset = dict.fromkeys(["sudo", "shell", "expires", "uid", "new_uid", "is_unknown", "password"])
    keys = chance.sample(KEYS, chance.randint(0, 2))
    return {**unset, "name": name, "keys": keys, "groups": [], "locked": chance.random() < 0.35}


def try_sequence(module, seed):
    chance = random.Random(seed)
    for name in NAMES:
        lines = [chance.choice(["", "restrict "]) + key for key in chance.sample(KEYS, chance.randint(0, 2))]
        find_key_file(name).write_text("".join(f"{line}\n" for line in lines))
    before = read_keys()
    history = [seed, before]

    for _ in range(chance.randint(1, STEPS)):
        people = [choose_person(chance, name) for name in NAMES if chance.random() < 0.7]
        history.append([(person["name"], person["locked"], person["keys"]) for person in people])
        apply(module, people)
        leavers_keys = [key for person in people if person["locked"] for key in person["keys"]]
        for name, lines in read_keys().items():
            assert not any(key in line for key in leavers_keys for line in lines), ("a leaver's key works", history)
            assert not any(f"restrict {line}" in before[name] for line in lines), ("a limit is lifted", name, history)

    apply(module, [], undo=True)
    assert read_keys() == before, ("the undo differs", read_keys(), history)


def main(path, *seeds):
    for name in NAMES:
        create_file = "mkdir -p ~/.ssh; : >~/.ssh/authorized_keys"
        script = f"id {name} || useradd -m {name}; runuser -u {name} -- sh -c '{create_file}'"
        subprocess.run(["sh", "-c", script], check=True, capture_output=True)
    module = load_module(path)
    for seed in seeds:
        try_sequence(module, int(seed))
        sys.stdout.write(f"{seed}\n")


if __name__ == "__main__":
    main(*sys.argv[1:])
