"""Check the variable gridtui_users, choose the uids, and find the controller's own keys.

Runs on the controller, the machine that runs the playbook. An "entry" is one item of gridtui_users as the user has
written it, and a "person" is that entry after it has been checked. A "leaver" is a person whose state is locked.
Groups of the inventory can have their own lists.
"""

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
LEAVER_NAME = re.compile(r"\w(?:[\w.@\\ -]{0,62}[\w.-])?")
"""The playbook creates no account for a leaver, who may thus have a directory's name, such as `jane doe`."""
KEY = re.compile(r"(?:^| )((?:sk-)?(?:ssh|ecdsa)-[\w.@-]+) +(AAAA[A-Za-z0-9+/]+=*)(?: |$)")
"""The type and the base64 text in a line such as `restrict ssh-ed25519 AAAAC3Nz... ann@laptop`."""
OPTIONS = re.compile(  # sshd(8), AUTHORIZED_KEYS FILE FORMAT
    r"(?i)(?:(?:restrict|cert-authority|(?:no-)?(?:(?:agent|port|x11)-forwarding|pty|user-rc|(?:touch|verify)-required)"
    r'|(?:command|environment|expiry-time|from|permitlisten|permitopen|principals|tunnel)="(?:\\"|[^"])*")(?:,|$))*'
)
"""The options in front of a key, such as `restrict,from="10.*"`."""
SUDO = {"true": "yes", "yes": "yes", "false": "no", "no": "no", "nopasswd": "nopasswd"}
STATES = {"present": "present", "locked": "locked", "absent": "locked"}
FIRST_UID = 20000
UID_COUNT = 40000
"""The range for people without a uid: above what useradd has usually given out, and below the ranges of systemd."""


def list_entries(value):
    """Return a variable as a list. It may be a list, a single value, or a mapping whose keys are the entries' names.

    For example, `{ann: {sudo: true}, bob: null}` gives `[{name: ann, sudo: true}, {name: bob}]`.
    """
    if isinstance(value, Mapping):
        entries = []
        for name, entry in value.items():
            if not entry:
                entries.append({"name": name})
            elif isinstance(entry, Mapping):
                entries.append(dict(entry, name=name))
            else:
                entries.append(entry)  # invalid; parse_person says so
        return entries
    if isinstance(value, str) or not hasattr(value, "__iter__"):
        return [value]
    return list(value)


def parse_people(value):
    """Check the variable gridtui_users, and return its people. Raises AnsibleFilterError."""
    people = [parse_person(entry) for entry in list_entries(value)]
    for field in ("name", "uid"):  # these must be unique, but the uid is optional
        for given, count in Counter(person[field] for person in people).items():
            if count > 1 and given is not None:
                raise AnsibleFilterError(f"invalid gridtui_users: the {field} {given} appears twice")
    return people


class EntryReader:
    """Reads the fields of one entry of gridtui_users. For an invalid one, it raises AnsibleFilterError with a fix."""

    def __init__(self, entry, name):
        self.entry = entry
        self.name = name

    def build_error(self, what, fix):
        return AnsibleFilterError(f"invalid {what} of {self.name} in gridtui_users; {fix}")

    def reject_unknown_fields(self):
        for field in self.entry.keys() - set(FIELDS):
            suggestions = difflib.get_close_matches(str(field), FIELDS, n=1) or FIELDS
            raise self.build_error(f"field `{field}`", "use " + ", ".join(suggestions))

    def read_text(self, field, pattern, fix):
        """Return a field as text, or "" if it is not set. If it does not match the pattern, the error shows `fix`."""
        value = self.entry.get(field)
        text = "" if value is None else str(value).strip()
        if text and not re.fullmatch(pattern, text):
            raise self.build_error(field, fix)
        return text

    def read_list(self, field, separator):
        """Return a field as a list of texts. Each item is split where it matches the pattern `separator`."""
        parts = []
        for item in list_entries(self.entry.get(field) or []):
            parts += [part.strip() for part in re.split(separator, str(item))]
        return [part for part in parts if part]

    def read_keys(self):
        """Return the lines for authorized_keys, without comment lines and duplicates.

        Each must have a complete public key, and only options that sshd knows in front of it.
        """
        lines = self.read_list("keys", r"[\r\n\ufeff]")  # a file from Windows may begin with a byte order mark
        keys = [line for line in lines if not line.startswith("#")]
        if not all(map(is_public_key, keys)):
            raise self.build_error("key", "give the whole line of a .pub file, or \"{{ lookup('file', 'ann.pub') }}\"")
        for key in keys:
            options = key[: KEY.search(key).start()].strip()
            if not OPTIONS.fullmatch(options):
                raise self.build_error("key option", "sshd would refuse that key; see AUTHORIZED_KEYS in `man sshd`")
        return list(dict.fromkeys(keys))

    def read_groups(self):
        # Spaces stay, because only the node can tell `docker video` from a directory's group `domain users`.
        groups = self.read_list("groups", ",")
        words = " ".join(groups).split()
        if not all(map(NAME.fullmatch, words)):
            raise self.build_error("group", "list only local groups, as in `groups: [docker, video]`")
        return groups

    def read_expiry(self):
        """Return the expiry date in days since 1970, or None. It is at least 1, because 0 can mean never."""
        text = self.read_text("expires", r"\d{4}-\d\d-\d\d", "write a date such as 2027-03-31")
        if not text:
            return None
        try:
            date = datetime.date.fromisoformat(text)
        except ValueError:
            raise self.build_error("expires", f"{text} is no date") from None
        return max(1, (date - datetime.date(1970, 1, 1)).days)


def parse_person(entry):
    """Check one entry of gridtui_users, and return it with all fields in a fixed form. Raises AnsibleFilterError.

    `sudo` becomes "yes", "no", "nopasswd", or "" if it is not set. `expires` is in days since 1970.
    """
    is_mapping = isinstance(entry, Mapping)
    name = str(entry.get("name") or "") if is_mapping else ""
    is_leaver = is_mapping and STATES.get(str(entry.get("state"))) == "locked"
    pattern = LEAVER_NAME if is_leaver else NAME
    if not pattern.fullmatch(name):
        given = str(entry.get("name") if is_mapping else entry)[:40]
        raise AnsibleFilterError(
            f"invalid entry `{given}` in gridtui_users; it needs a login name, as in `- name: ann`"
        )

    reader = EntryReader(entry, name)
    reader.reject_unknown_fields()
    keys = reader.read_keys()
    groups = reader.read_groups()
    expires = reader.read_expiry()
    # Each call has the field, the pattern that it must match, and the advice if it does not.
    uid = reader.read_text("uid", r"[1-9]\d{2,8}", "use a number from 1000 on")
    sudo = reader.read_text("sudo", "(?i)" + "|".join(SUDO), "use true, false or nopasswd")
    shell = reader.read_text("shell", r"/[\w./-]+", "give a path such as /bin/zsh")
    password = reader.read_text("password", r"\$[\w$./=,+-]{20,}", "give a hash from `openssl passwd -6`")
    state = reader.read_text("state", "|".join(STATES), "use present or locked") or "present"
    return {
        "name": name,
        "keys": keys,
        "groups": groups,
        "sudo": SUDO.get(sudo.lower(), ""),
        "expires": expires,
        "uid": int(uid) if uid else None,
        "shell": shell,
        "password": password or None,
        "locked": STATES[state] == "locked",
    }


def is_public_key(line):
    """Return whether the line has a complete public key, and not one that was cut off while it was copied."""
    match = KEY.search(line)
    if not match or not line.isprintable():
        return False
    key_type, encoded = match.groups()
    if len(encoded) % 4 != 0:  # base64 comes in groups of four characters
        return False

    # A key is a series of fields, each after its length in four bytes. The first is its type (RFC 4253, section 6.6).
    data = base64.b64decode(encoded)
    fields = []
    while data:
        end = 4 + int.from_bytes(data[:4], "big")
        if len(data) < end:
            return False
        fields.append(data[4:end])
        data = data[end:]
    return len(fields) > 1 and fields[0] == key_type.encode()


def find_states(lists):
    """Sort the names in all nodes' lists into `leavers` and `active`, and return these with the `leavers_keys`.

    `lists` has each node's value of gridtui_users, not yet checked. A name counts as a leaver only if every entry for
    it is locked. Then all nodes lock the account, even those whose own list lacks the name. `leavers_keys` has the
    listed keys of each leaver.
    """
    states = {}  # for each name, the set of the states that its entries have
    keys = {}
    for value in lists:
        for entry in list_entries(value or []):
            if not isinstance(entry, Mapping):
                continue  # invalid; parse_person says so
            name = str(entry.get("name"))
            state = STATES.get(str(entry.get("state")).strip())  # None if it is missing or invalid, and so not locked
            states.setdefault(name, set()).add(state)
            keys.setdefault(name, []).extend(list_entries(entry.get("keys") or []))

    leavers = [name for name in states if states[name] == {"locked"} and LEAVER_NAME.fullmatch(name)]
    return {
        "leavers": leavers,
        "active": [name for name in states if name not in leavers],
        "leavers_keys": {name: keys[name] for name in leavers},
    }


def choose_uid(person, uid_counts):
    """Return the person's uid: the listed one, else the one that most nodes have, else one that follows from the name.

    `uid_counts` has a Counter of uids for each name that exists on some node.
    """
    name = person["name"]
    if person["uid"]:
        return person["uid"]
    if name in uid_counts:
        uid, _ = uid_counts[name].most_common(1)[0]
        return uid
    return FIRST_UID + zlib.crc32(name.encode()) % UID_COUNT


def complete_people(people, leavers, passwds, leavers_keys=None):
    """Return one node's people, and the leavers that its list lacks, each with two more fields.

    `new_uid` is the uid that the account should have. `is_unknown` is true for a listed name that no node has.
    `leavers` and `leavers_keys` come from find_states. `passwds` has the accounts of each node, as one text with lines
    such as `ann:x:1000:...`.
    """
    uid_counts = {}
    for name, uid in re.findall(r"^([^:\n]+):[^:]*:(\d+):", "\n".join(passwds), re.M):
        uid_counts.setdefault(name, Counter())[int(uid)] += 1

    listed = {person["name"] for person in people}
    everyone = list(people)
    for name in leavers:
        if name not in listed:
            keys = leavers_keys.get(name) if leavers_keys else None
            everyone.append(parse_person({"name": name, "state": "locked", "keys": keys}))

    unknown = listed - uid_counts.keys()
    return [
        dict(person, new_uid=choose_uid(person, uid_counts), is_unknown=person["name"] in unknown)
        for person in everyone
    ]


def read_output(*argv):
    """Return what a program prints, or "" if it fails."""
    try:
        done = subprocess.run(argv, stdin=subprocess.DEVNULL, capture_output=True, timeout=10, check=True)
    except (OSError, subprocess.SubprocessError):
        return ""
    return done.stdout.decode(errors="replace")


def find_own_keys(options, host):
    """Return the public keys that ssh may offer to the host with these options: the agent's, and those of its files.

    `options` is one text, as on ssh's command line. Each key is returned as `TYPE BASE64`.
    """
    # `ssh -G` prints the settings for the host, and does not connect.
    settings = read_output("ssh", "-G", *shlex.split(options), "--", host)
    texts = []
    if not re.search(r"(?im)^identitiesonly yes$", settings):  # that setting excludes the agent's other keys
        texts.append(read_output("ssh-add", "-L"))

    for name in re.findall(r"(?im)^identityfile (.+)$", settings):
        path = os.path.expanduser(name).removesuffix(".pub")
        if os.path.isfile(f"{path}.pub"):
            with open(f"{path}.pub", errors="replace") as file:
                texts.append(file.read())
        elif os.path.isfile(path):
            # This derives the public key, if the private one has no passphrase.
            texts.append(read_output("ssh-keygen", "-y", "-P", "", "-f", path))

    matches = [KEY.search(line) for line in "\n".join(texts).splitlines()]
    return [match[0].strip() for match in matches if match]


class FilterModule:
    """The filters that Ansible loads from this file."""

    def filters(self):
        return {
            "gridtui_parse_people": parse_people,
            "gridtui_find_states": find_states,
            "gridtui_complete_people": complete_people,
            "gridtui_find_own_keys": find_own_keys,
        }
