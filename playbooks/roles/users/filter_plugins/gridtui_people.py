"""Check the variable gridtui_users, choose the uids, and find the controller's own keys. Runs on the controller."""

import base64
import datetime
import difflib
import os
import re
import shlex
import subprocess
import zlib
from collections import Counter
from collections.abc import Mapping

from ansible.errors import AnsibleFilterError

FIELDS = ("name", "keys", "groups", "sudo", "expires", "uid", "shell", "password", "state")
NAME = re.compile(r"[A-Za-z_][A-Za-z0-9_.-]{0,31}")
KEY = re.compile(r"(?:^| )((?:sk-)?(?:ssh|ecdsa)-[\w.@-]+) +(AAAA[A-Za-z0-9+/]+=*)(?: |$)")
OPTIONS = re.compile(  # sshd(8), AUTHORIZED_KEYS FILE FORMAT
    r"(?i)(?:(?:restrict|cert-authority|(?:no-)?(?:(?:agent|port|x11)-forwarding|pty|user-rc|(?:touch|verify)-required)"
    r'|(?:command|environment|expiry-time|from|permitlisten|permitopen|principals|tunnel)="(?:\\"|[^"])*")(?:,|$))*'
)
SUDO = {"true": "yes", "yes": "yes", "false": "no", "no": "no", "nopasswd": "nopasswd"}
STATES = {"present": "present", "locked": "locked", "absent": "locked"}
FIRST_UID, UIDS = 20000, 40000
"""The range for people without a uid: above what useradd has usually given out, and below the ranges of systemd."""


def list_entries(value):
    """Accept a list, or a mapping by name."""
    if isinstance(value, Mapping):
        return [
            dict(entry or {}, name=name) if not entry or isinstance(entry, Mapping) else entry
            for name, entry in value.items()
        ]
    return [value] if isinstance(value, str) or not hasattr(value, "__iter__") else list(value)


def parse_people(value):
    people = [parse_person(entry) for entry in list_entries(value)]
    for field in ("name", "uid"):
        for given, count in Counter(person[field] for person in people).items():
            if count > 1 and given is not None:
                raise AnsibleFilterError(f"invalid gridtui_users: the {field} {given} appears twice")
    return people


def parse_person(entry):
    if not isinstance(entry, Mapping) or not NAME.fullmatch(name := str(entry.get("name") or "")):
        given = str(entry.get("name") if isinstance(entry, Mapping) else entry)[:40]
        raise AnsibleFilterError(
            f"invalid entry `{given}` in gridtui_users; it needs a login name, as in `- name: ann`"
        )

    def invalid(field, fix):
        return AnsibleFilterError(f"invalid {field} of {name} in gridtui_users; {fix}")

    def read(field, pattern, fix):
        text = "" if entry.get(field) is None else str(entry[field]).strip()
        if text and not re.fullmatch(pattern, text):
            raise invalid(field, fix)
        return text

    def read_list(field, separator):
        return [
            part.strip()
            for item in list_entries(entry.get(field) or [])
            for part in re.split(separator, str(item))
            if part.strip()
        ]

    for field in entry.keys() - set(FIELDS):
        raise invalid(
            f"field `{field}`", "use " + ", ".join(difflib.get_close_matches(str(field), FIELDS, 1) or FIELDS)
        )
    keys = [line for line in read_list("keys", r"[\r\n\ufeff]") if not line.startswith("#")]
    if not all(map(is_public_key, keys)):
        raise invalid("key", "give the whole line of a .pub file, or \"{{ lookup('file', 'ann.pub') }}\"")
    if not all(OPTIONS.fullmatch(key[: KEY.search(key).start()].strip()) for key in keys):
        raise invalid("key option", "sshd would refuse that key; see AUTHORIZED_KEYS in `man sshd`")
    groups = read_list("groups", r"[,\s]")
    if not all(map(NAME.fullmatch, groups)):
        raise invalid("group", "write `groups: [docker, video]`")
    expires = read("expires", r"\d{4}-\d\d-\d\d", "write a date such as 2027-03-31")
    try:
        days = (datetime.date.fromisoformat(expires) - datetime.date(1970, 1, 1)).days if expires else None
    except ValueError:
        raise invalid("expires", f"{expires} is no date") from None
    uid = read("uid", r"[1-9]\d{2,8}", "use a number from 1000 on")
    return {
        "name": name,
        "keys": list(dict.fromkeys(keys)),
        "groups": groups,
        "sudo": SUDO.get(read("sudo", "(?i)" + "|".join(SUDO), "use true, false or nopasswd").lower(), ""),
        "expires": None if days is None else max(1, days),
        "uid": int(uid) if uid else None,
        "shell": read("shell", r"/[\w./-]+", "give a path such as /bin/zsh"),
        "password": read("password", r"\$[\w$./=,+-]{20,}", "give a hash from `openssl passwd -6`") or None,
        "locked": STATES[read("state", "|".join(STATES), "use present or locked") or "present"] == "locked",
    }


def is_public_key(line):
    """A key that was cut off while it was copied does not end with its last field."""
    match = KEY.search(line)
    if not match or len(match[2]) % 4 or not line.isprintable():
        return False
    data = base64.b64decode(match[2])
    fields = []
    while len(data) >= 4 + (length := int.from_bytes(data[:4], "big")):
        fields.append(data[4 : 4 + length])
        data = data[4 + length :]
    return not data and fields[:1] == [match[1].encode()] and len(fields) > 1


def find_states(lists):
    """Return the names that are locked wherever they are listed, and those that are not. A group's own list must not let a leaver stay."""
    states = {}
    keys = {}
    for entry in (entry for value in lists for entry in list_entries(value or []) if isinstance(entry, Mapping)):
        states.setdefault(str(entry.get("name")), set()).add(STATES.get(str(entry.get("state")).strip()))
        keys.setdefault(str(entry.get("name")), []).extend(list_entries(entry.get("keys") or []))
    leavers = [name for name, own in states.items() if own == {"locked"} and NAME.fullmatch(name)]
    return {
        "leavers": leavers,
        "active": [name for name in states if name not in leavers],
        "leavers_keys": {name: keys[name] for name in leavers},
    }


def complete_people(people, leavers, passwds, leavers_keys=None):
    """Add the other leavers, and `new_uid`: the given one, else the one that most nodes have, else one that follows from the name."""
    uids = {}
    for name, uid in re.findall(r"^([^:\n]+):[^:]*:(\d+):", "\n".join(passwds), re.M):
        uids.setdefault(name, Counter())[int(uid)] += 1
    listed = {person["name"] for person in people}
    people = list(people)
    for name in leavers:
        if name not in listed:
            people.append(parse_person({"name": name, "state": "locked", "keys": (leavers_keys or {}).get(name)}))

    def choose_uid(name):
        return uids[name].most_common(1)[0][0] if name in uids else FIRST_UID + zlib.crc32(name.encode()) % UIDS

    unknown = listed - uids.keys()
    return [
        dict(person, new_uid=person["uid"] or choose_uid(person["name"]), is_unknown=person["name"] in unknown)
        for person in people
    ]


def read_output(*argv):
    """Return what a program prints, or "" if it fails."""
    try:
        done = subprocess.run(argv, stdin=subprocess.DEVNULL, capture_output=True, timeout=10, check=True)
    except (OSError, subprocess.SubprocessError):
        return ""
    return done.stdout.decode(errors="replace")


def find_own_keys(options, host):
    """Return the public keys that ssh may offer to the host with these options: the agent's, and those of its files."""
    settings = read_output("ssh", "-G", *shlex.split(options), "--", host)
    texts = [] if re.search(r"(?im)^identitiesonly yes$", settings) else [read_output("ssh-add", "-L")]
    for name in re.findall(r"(?im)^identityfile (.+)$", settings):
        path = os.path.expanduser(name).removesuffix(".pub")
        if os.path.isfile(f"{path}.pub"):
            with open(f"{path}.pub", errors="replace") as file:
                texts.append(file.read())
        elif os.path.isfile(path):
            texts.append(read_output("ssh-keygen", "-y", "-P", "", "-f", path))
    return [match[0].strip() for line in "\n".join(texts).splitlines() if (match := KEY.search(line))]


class FilterModule:
    def filters(self):
        return {
            "gridtui_parse_people": parse_people,
            "gridtui_find_states": find_states,
            "gridtui_complete_people": complete_people,
            "gridtui_find_own_keys": find_own_keys,
        }
