#!/usr/bin/python
"""Make the accounts of a node match a list. Runs on the node."""

import datetime
import fnmatch
import glob
import grp
import hashlib
import json
import os
import pwd
import re
import shutil
import subprocess
import tempfile
import time
import zlib

from ansible.module_utils.basic import AnsibleModule

DOCUMENTATION = """
module: gridtui_people
short_description: Create, change and lock the listed accounts
description:
  - Returns the lines C(changes), C(notes) and C(problems). A problem with one person does not stop the others.
options:
  people: {description: The result of the filter gridtui_complete_people., type: list, elements: dict, required: true}
  active: {description: Who is listed for some node and is no leaver there., type: list, elements: str, default: []}
  login: {description: The administrator's account., type: str, default: ""}
  own_keys: {description: The public keys with which the controller can log in., type: list, elements: str, default: []}
  login_group: {description: The group that the playbook ssh has put into AllowGroups., type: str, default: ""}
  undo: {description: Restore what earlier runs have changed., type: bool, default: false}
"""

RECORD = "/var/lib/gridtui/users.json"
"""By name, what this module has changed: `created`, `joined` and `left` (groups), `keys`, `revoked`, the earlier `expiry` and `shell`,
`locked`, `password`. `new_expiry`, `new_shell` and `new_password` (a digest of the hash) tell an undo whether someone has changed them since.
`uid` tells it whether the name still means the same account. `inherited` has the listed keys that the account had before."""
BEGIN = "# Keys from gridtui_users"
END = "# End of the keys from gridtui_users"
REVOKED = "# Revoked by gridtui_users: "
LEAVERS_KEYS = "/var/lib/gridtui/leavers-keys"
"""Lines `KEY NAME`: the keys that must open no account. The role base and `gridtui provision` add none of them."""
BACKUPS = "/var/backups/gridtui"
REVOKED_EVERYWHERE = "# Revoked by gridtui_users (leaver): "
DEFAULT_KEY_FILES = (".ssh/authorized_keys", ".ssh/authorized_keys2")
SUDO_GROUPS = ("sudo", "wheel", "admin")
LOCKED = 1
"""The expiry date of a leaver. Unlike a locked password, it also stops keys and cron."""
# As the owner: root cannot write to a home on NFS, and must not follow the owner's links. Other nodes may write there at the same time.
WRITE_KEYS = """umask 077; file=$(readlink -m -- "$1"); new=$file.gridtui.$(uname -n)
mkdir -p "${file%/*}" && cat >"$new" && mv -f "$new" "$file" || { rm -f "$new" 2>/dev/null; exit 1; }
! command -v restorecon >/dev/null || restorecon "${file%/*}" "$file" || true"""
REWRITE_KEYS = """umask 077; file=$(readlink -m -- "$1"); new=$file.gridtui.$(uname -n)
cp -p -- "$file" "$new" && chmod u+w "$new" && cat >"$new" && chmod --reference="$file" "$new" && mv -f "$new" "$file" ||
{ rm -f "$new" 2>/dev/null; exit 1; }
! command -v restorecon >/dev/null || restorecon "$file" || true"""
# sshd reads the file as its user too, and ignores it if it cannot.
READ_KEYS = '[ ! -f "$1" ] || [ ! -r "$1" ] || cat -- "$1"'
FIND_WRITABLE = '[ ! -f "$1" ] || find -H "$1" "${1%/*}" -maxdepth 0 -perm -o+w'


class Problem(Exception):
    pass


def run(*argv, text=None, account=None):
    def become():
        os.setgroups([])
        os.setgid(account.pw_gid)
        os.setuid(account.pw_uid)

    try:
        done = subprocess.run(  # noqa: UP022 - for Python 3.6
            argv,
            input=(text or "").encode("utf-8", "surrogateescape"),
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            preexec_fn=become if account else None,
            cwd="/",
            timeout=120,
            check=False,
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        raise Problem(f"cannot run {argv[0]}: {error}") from None
    if done.returncode:
        raise Problem(done.stderr.decode(errors="replace").strip().rpartition("\n")[2] or f"{argv[0]} failed")
    return done.stdout.decode("utf-8", "surrogateescape")


def look_up(find, key):
    try:
        return find(key)
    except KeyError:
        return None


def add_group(name, gid):
    if not look_up(grp.getgrnam, name):
        run("groupadd", *([] if look_up(grp.getgrgid, gid) else ["-g", str(gid)]), name)


def read(path):
    try:
        with open(path, errors="replace") as file:
            return file.read()
    except (FileNotFoundError, ProcessLookupError):
        return ""


def write(path, text, mode):
    os.makedirs(os.path.dirname(path), mode=0o755, exist_ok=True)
    with tempfile.NamedTemporaryFile("w", dir=os.path.dirname(path), prefix=".gridtui-", delete=False) as file:
        file.write(text)
        file.flush()
        os.fchmod(file.fileno(), mode)
        os.fsync(file.fileno())
    os.replace(file.name, path)


def read_shadow(name):
    """Return the hash and the expiry of a local account, or None."""
    for fields in (line.split(":") for line in read("/etc/shadow").splitlines()):
        if fields[0] == name:
            return fields[1], int(fields[7]) if fields[7].isdigit() else None
    return None


def read_sshd(name):
    settings = {}
    for line in run("sshd", "-T", "-C", f"user={name},host=localhost,addr=127.0.0.1").splitlines():
        settings.setdefault(line.split()[0].lower(), []).extend(line.split()[1:])
    return settings


def list_processes(uid):
    """Return `NAME (PID)` of each."""
    statuses = (read(path) for path in glob.glob("/proc/[0-9]*/status"))
    own = (text for text in statuses if re.search(rf"^Uid:\s{uid}\s", text, re.M) and "State:\tZ" not in text)
    return ["{} ({})".format(*re.findall(r"^(?:Name|Pid):\s(.*)", text, re.M)) for text in own]


def locate_keys(account, pattern):
    """Return the path of one of sshd's AuthorizedKeysFile, and the account that writes it (None for root)."""
    home = account.pw_dir
    path = pattern
    for token, value in (("%h", home), ("%u", account.pw_name), ("%U", str(account.pw_uid))):
        path = path.replace(token, value)
    path = os.path.join(home, path)
    return path, account if path.startswith(home.rstrip("/") + "/") else None


def format_day(days):
    return (datetime.date(1970, 1, 1) + datetime.timedelta(days)).isoformat()


class Person:
    """One account. Each change is written to the record before it is made."""

    def __init__(self, site, name):
        self.site = site
        self.name = name
        self.account = look_up(pwd.getpwnam, name)
        self.record = site.records.get(name, {})
        self.hash, self.expiry = read_shadow(name) or ("*", None)
        self.groups = {group.gr_name for group in grp.getgrall() if name in group.gr_mem}
        self.is_admin = bool(self.account) and self.account.pw_uid in site.admins
        self.rule = "/etc/sudoers.d/gridtui-user-" + name.replace(".", "+")  # sudo skips names with a dot
        self.rule_text = f"# Written by the playbook users.\n{name} ALL=(ALL:ALL) NOPASSWD: ALL\n"
        self.changes = []

    def note(self, text):
        self.site.notes.append(f"{self.name}: {text}")

    def change(self, text, action, **record):
        if not self.site.is_dry:
            self.site.records[self.name] = self.record
            before = dict(self.record)
            self.record.update(record)
            self.site.save()
            try:
                action()
            except Problem:
                self.record.clear()
                self.record.update(before)
                self.site.save()
                raise
        self.changes.append(text)

    def modify(self, text, *options, **record):
        self.change(text, lambda: run("usermod", *options, self.name), **record)

    def apply(self, wanted):
        if self.is_admin and (wanted["locked"] or wanted["expires"] or wanted["sudo"] == "no"):
            raise Problem("not changed, because that would lock out the login that runs this playbook, or root")
        if self.account and not read_shadow(self.name):
            raise Problem("not changed, because it is not a local account; change it in your directory")
        if wanted["locked"]:
            if self.account:
                self.lock()
                if self.name in self.site.active:
                    self.note("stays active on other nodes, whose lists say so")
            elif os.path.exists(self.rule):
                self.set_rule(False)
            elif wanted["is_unknown"]:
                self.note("not locked, because no selected node has an account of that name")
            return
        if not self.account:
            self.create(wanted)
        if not self.is_admin:
            self.site.records[self.name] = self.record  # to notice when the name leaves the list
            if self.account:
                self.record.setdefault("uid", self.account.pw_uid)
        sshd = read_sshd(self.name)
        groups = set(wanted["groups"]) | {self.site.login_group}.intersection(sshd.get("allowgroups", ()))
        if wanted["sudo"] == "yes":
            groups.add(next((name for name in SUDO_GROUPS if look_up(grp.getgrnam, name)), "sudo"))
        self.set_groups(groups, SUDO_GROUPS if wanted["sudo"] == "no" else ())
        self.set_rule(wanted["sudo"] == "nopasswd")
        other_keys = self.set_keys(wanted["keys"], sshd)
        self.unlock(wanted["expires"])
        if wanted["shell"] and self.account and self.account.pw_shell != wanted["shell"] and not self.is_admin:
            self.modify(
                f"set the shell {wanted['shell']}",
                "-s",
                wanted["shell"],
                shell=self.record.get("shell", self.account.pw_shell),
                new_shell=wanted["shell"],
            )
        if wanted["password"] and not self.hash.strip("!*"):  # people change their own
            self.change(
                "set the first password",
                lambda: run("chpasswd", "-e", text=f"{self.name}:{wanted['password']}\n"),
                password=self.hash,
                new_password=digest(wanted["password"]),
            )
            self.hash = wanted["password"]
        self.review(wanted, sshd, other_keys)

    def create(self, wanted):
        uid = wanted["new_uid"]
        shell = wanted["shell"] or ("/bin/bash" if os.path.exists("/bin/bash") else "/bin/sh")
        owner = look_up(pwd.getpwuid, uid)
        if owner:
            raise Problem(
                f"not created, because {owner.pw_name} has the uid {uid}; set a uid that is free on all nodes"
            )
        if not os.path.exists(shell):
            raise Problem(f"not created, because {shell} is not installed")

        def add():
            add_group(self.name, uid)
            # With the default `!`, an sshd without PAM would also refuse keys.
            run("useradd", "--create-home", "-u", str(uid), "-g", self.name, "-s", shell, "-p", "*", self.name)
            self.account = pwd.getpwnam(self.name)

        group = look_up(grp.getgrnam, self.name)
        home = f"/home/{self.name}"
        if group and (group.gr_gid < 1000 or group.gr_mem):
            raise Problem("not created, because it would get the rights of the group of that name")
        is_locked = os.path.isdir("/home") and not os.access("/home", os.W_OK)
        if is_locked and os.access("/home", os.R_OK):
            os.listdir("/home")  # else an NFS client remembers for a minute that the home was missing
        if os.path.exists(home) and os.stat(home).st_uid != uid:
            fix = f"chown -R {uid} {home}" + " or set that uid" * bool(os.stat(home).st_uid)
            raise Problem(f"not created, because {home} belongs to the uid {os.stat(home).st_uid}; fix: {fix}")
        if is_locked and not os.path.exists(home):
            raise Problem(
                f"not created, because root cannot write to /home; fix: create {home} on the file server, for the uid {uid}"
            )
        self.change(f"create with the uid {uid}", add, created=True, uid=uid)

    def set_groups(self, wanted, unwanted=()):
        joined = set(self.record.get("joined", ()))
        left = set(self.record.get("left", ()))

        def join(group):
            add_group(group, 10000 + zlib.crc32(group.encode()) % 10000)  # the same on all nodes
            run("gpasswd", "-a", self.name, group)

        for group in sorted(wanted - self.groups):
            joined = joined | ({group} - left)
            left = left - {group}
            text = f"join {'' if look_up(grp.getgrnam, group) else 'the new group '}{group}"
            self.change(text, lambda group=group: join(group), joined=sorted(joined), left=sorted(left))
        for group in sorted(joined.union(unwanted) & self.groups - wanted) if not self.is_admin else ():
            joined, left = joined - {group}, left | ({group} - joined)
            self.change(
                f"leave {group}",
                lambda group=group: run("gpasswd", "-d", self.name, group),
                joined=sorted(joined),
                left=sorted(left),
            )
            self.groups.discard(group)
        self.groups |= wanted

    def set_rule(self, is_wanted):
        text = self.rule_text

        def install():
            with tempfile.NamedTemporaryFile("w") as file:
                file.write(text)
                file.flush()
                run("visudo", "-cf", file.name)
            write(self.rule, text, 0o440)

        if is_wanted and read(self.rule) != text:
            self.back_up_rule()
            self.change("allow sudo without a password", install)
        elif not is_wanted and os.path.exists(self.rule) and not self.is_admin:
            self.back_up_rule()
            self.change("end sudo without a password", lambda: os.unlink(self.rule))

    def is_rule_edited(self):
        return read(self.rule) not in ("", self.rule_text)

    def back_up_rule(self):
        """Save it if it has been edited, with the names and words of the role `record`."""
        if not self.is_rule_edited():
            return
        if self.site.is_dry:
            self.note(f"the edits in {self.rule} would be saved in {BACKUPS}")
            return
        backup = f"{BACKUPS}/users-configuration-{time.strftime('%Y%m%d-%H%M%S')}"
        os.makedirs(BACKUPS, mode=0o700, exist_ok=True)
        write(backup + self.rule, read(self.rule), 0o440)
        self.note(f"the edits in {self.rule} are saved in {backup}")

    def read_keys(self, pattern):
        """Return the path of one of sshd's AuthorizedKeysFile, the account that writes it (None for root), and its lines."""
        path, owner = locate_keys(self.account, pattern)
        return path, owner, run("sh", "-c", '[ ! -f "$1" ] || cat -- "$1"', "sh", path, account=owner).splitlines()

    def write_keys(self, what, path, owner, lines, **record):
        text = "".join(line + "\n" for line in lines)
        if owner:
            self.change(what, lambda: run("sh", "-c", WRITE_KEYS, "sh", path, text=text, account=owner), **record)
        else:
            self.change(what, lambda: write(path, text, 0o644), **record)

    def omit_leavers_keys(self, keys):
        owners = {key: self.site.leavers.find_owner(key, self.account) for key in keys}
        for owner in sorted(set(filter(None, owners.values()))):
            self.note(f"does not get the key of the leaver {owner}; remove it from the list")
        return [key for key in keys if not owners[key]]

    def set_keys(self, keys, sshd):
        """Replace our block in authorized_keys, and return the other keys. People edit the file, so the record says which keys are ours."""
        keys = self.omit_leavers_keys(keys)
        if not self.account:  # a dry run
            self.changes += [f"add {count_keys(keys)}"] * bool(keys)
            return []
        first = sshd["authorizedkeysfile"][0]
        if is_shared(first):
            raise Problem(f"keys not changed, because all accounts share {first}")
        path, owner, lines = self.read_keys(first)
        dropped = [key for key in self.record.get("keys", ()) if key not in keys]
        spared = [key for key in dropped if self.is_admin and not self.site.leavers.find_owner(key, self.account)]
        if spared:
            self.note(f"{count_keys(spared)} not removed, because this playbook logs in as {self.name}")
            keys = keys + spared
        listed = set(map(find_blob, keys))
        gone = set(map(find_blob, dropped)).union(self.record.get("revoked", ())) - listed
        is_restoring = self.site.is_undo and not self.record.get("created")  # a kept home may get an account again
        ours, others = split_key_lines(lines, listed | gone)
        inherited = self.find_inherited(listed, others)
        ours, others = self.reassign_lines(ours, others, inherited, is_restoring)
        if is_restoring:
            staying = gone.intersection(map(find_blob, others))
            if staying:
                self.note(f"keeps {count_keys(staying)} of the list, which someone else has installed too")

        def revise(line):
            plain = line[len(REVOKED) :] if line.startswith(REVOKED) else line
            if is_restoring or find_blob(plain) in listed:
                return plain
            return REVOKED + line if find_blob(line) in gone else line

        further = []
        for pattern in sshd["authorizedkeysfile"][1:]:
            its_path, its_owner, old = self.read_keys(pattern)
            new = old if is_shared(pattern) else list(map(revise, old))
            further += new
            if new != old:
                self.write_keys(f"update {its_path}", its_path, its_owner, new)
        revised = list(map(revise, others))
        record = {"keys": keys, "revoked": sorted(gone), "inherited": sorted(inherited)}
        block = [self.choose_key_line(key, ours, revised) for key in keys]
        added = [line for line in block if line not in ours]
        removed = {find_blob(line) for line in ours if line not in block}
        removed |= gone.intersection(map(find_blob, others)) if not is_restoring else set()
        new_lines = revised + [BEGIN, *block, END] * bool(block)
        if added or removed or revised != others or (is_restoring and new_lines != lines):
            verbs = ("add", added), ("remove", removed)
            what = " and ".join(f"{verb} {count_keys(some)}" for verb, some in verbs if some)
            if not what:
                what = "restore revoked keys" if revised != others else "keep its earlier keys"
            self.write_keys(what, path, owner, new_lines, **record)
        self.record.update(record)  # with a shared home, another node has written the file
        return list(filter(find_blob, revised + further))

    def find_inherited(self, listed, others):
        """Return the keys that were among the other lines when the list first had them. An older record does not say when that was."""
        recorded = set(map(find_blob, self.record.get("keys", ())))
        new = listed - recorded if "inherited" in self.record else listed | recorded
        return new.intersection(map(find_blob, others)).union(self.record.get("inherited", ()))

    def reassign_lines(self, ours, others, inherited, is_restoring):
        """Return our lines and the others by the record. People sort the file, and remove its comments and duplicates."""
        strays = [line for line in others if line in self.record.get("keys", ()) and find_blob(line) not in inherited]
        missing = inherited - set(map(find_blob, others)) if is_restoring else set()
        only_copies = [line for line in ours if find_blob(line) in missing]
        ours = [line for line in ours if line not in only_copies] + strays
        others = [line for line in others if line not in strays] + only_copies
        return ours, others

    def choose_key_line(self, key, ours, others):
        """Return the line for a listed key. Options that someone has added by hand, such as `restrict`, stay unless the list has its own."""
        written = [key, *self.record.get("keys", ())]
        is_new = find_blob(key) not in map(find_blob, ours)
        for line in others if is_new and not find_options(key) else ours:
            if line in written or find_blob(line) != find_blob(key) or find_options(line) in ("", find_options(key)):
                continue
            if find_options(key):
                self.note(
                    f"a key loses the options that someone has set, because the list has others: {find_options(line)}"
                )
                return key
            self.note(f"a key keeps the options that someone has set: {find_options(line)}")
            return line
        return key

    def set_expiry(self, days, text):
        if self.expiry != days:
            date = "" if days is None else format_day(days)
            self.modify(text, "-e", date, expiry=self.record.get("expiry", self.expiry), new_expiry=days)
            self.expiry = days

    def lock(self):
        self.set_expiry(LOCKED, "lock")
        if self.hash.strip("*") and not self.hash.startswith("!"):
            self.modify("lock the password", "-L", locked=True)
        self.set_groups(set(), SUDO_GROUPS)
        self.set_rule(False)
        processes = list_processes(self.account.pw_uid)
        if processes:
            more = f" and {len(processes) - 10} more" * (len(processes) > 10)
            self.note(f"still runs {', '.join(processes[:10])}{more}; to end that: pkill -u {self.name}")
        if os.path.exists(f"/var/lib/systemd/linger/{self.name}"):
            self.note(f"still has lingering services; to end them: loginctl disable-linger {self.name}")
        self.set_keys([], read_sshd(self.name))

    def unlock(self, expires):
        if expires or "expiry" in self.record:
            days = expires or self.record["expiry"]
            self.set_expiry(
                days, f"expire on {format_day(days)}" if days else "unlock" if self.expiry == LOCKED else "never expire"
            )
        if self.record.get("locked") and self.hash.startswith("!"):
            self.modify("unlock the password", "-U", locked=False)
            self.hash = self.hash[1:]

    def review(self, wanted, sshd, other_keys):
        """Name what would surprise the administrator later."""
        groups = self.groups | {self.name}
        for kind, names in (("users", [self.name]), ("groups", groups)):
            allowed, denied = (
                any(
                    fnmatch.fnmatchcase(name, pattern.partition("@")[0])
                    for pattern in sshd.get(verb + kind, default)
                    for name in names
                )
                for verb, default in (("allow", ["*"]), ("deny", []))
            )
            if (denied or not allowed) and not self.is_admin:
                self.note(f"cannot log in, because of sshd's {'Deny' if denied else 'Allow'}{kind.title()}")
        if self.expiry is not None and self.expiry * 86400 <= time.time():
            self.note("cannot log in, because the account has expired")
        if self.account and 0 < self.account.pw_uid < 1000:
            self.note("is an account of the system, not of a person")
        listed = set(map(find_blob, wanted["keys"]))
        starts = {key.partition("AAAA")[0] + find_blob(key) for key in wanted["keys"]}
        if any(find_blob(key) not in listed for key in other_keys) and not self.is_admin:
            self.note("also has keys that are not in the list; they stay")
        if any(
            find_blob(key) in listed and key.partition("AAAA")[0] + find_blob(key) not in starts for key in other_keys
        ):
            self.note("has a listed key in authorized_keys with other options, too; each line lets it in")
        if (
            wanted["keys"]
            and self.account
            and os.path.isdir(self.account.pw_dir)
            and os.stat(self.account.pw_dir).st_mode & 0o002
        ):
            self.note(f"cannot log in with a key, because others can write to {self.account.pw_dir}")
        for pattern in sshd["authorizedkeysfile"] if self.account else ():
            path, owner = locate_keys(self.account, pattern)
            for place in run("sh", "-c", FIND_WRITABLE, "sh", path, account=owner).splitlines():
                self.note(f"anyone can write to {place}, so sshd ignores its keys; fix: chmod o-w {place}")
        if wanted["sudo"] == "yes" and not self.hash.strip("!*") and not self.is_admin:
            self.note("has no password for sudo; set `password`, or `sudo: nopasswd`")
        if wanted["sudo"] == "no" and self.has_sudo():
            self.site.problems.append(
                f"{self.name}: still has sudo, through a rule of its own; see `sudo -l -U {self.name}`"
            )
        if self.account and self.account.pw_uid != wanted["new_uid"]:
            text = f"has the uid {self.account.pw_uid}, not {wanted['new_uid']}; fix: usermod -u {wanted['new_uid']} {self.name}, then chown files outside the home"
            if wanted["uid"]:
                raise Problem(text)
            self.note(text)

    def has_sudo(self):
        if self.site.is_dry and self.changes:  # sudo would still see what this run takes away
            files = {"/etc/sudoers", *glob.glob("/etc/sudoers.d/*")} - {self.rule}
            return any(re.search(rf"^\s*{re.escape(self.name)}\s", read(path), re.M) for path in files)
        return shutil.which("sudo") and "may run" in run("sh", "-c", 'sudo -n -l -U "$1"; :', "sh", self.name)

    def undo(self):
        if self.is_admin:
            self.note("stays as it is, because this playbook logs in with it")
            return
        if (
            self.account
            and self.record.get("created")
            and self.record.get("uid", self.account.pw_uid) != self.account.pw_uid
        ):
            self.note("stays, because it has another uid than the account that this playbook has created")
            self.record["created"] = False
        if self.account and self.record.get("created") and list_processes(self.account.pw_uid):
            raise Problem(f"not removed, because it still runs programs; to end them: pkill -u {self.name}")
        if self.is_rule_edited():
            fix = "move your own rules to another file, and delete this one"
            raise Problem(f"not changed, because {self.rule} has been edited; fix: {fix}")
        self.set_rule(False)  # even without the account: the next one of that name would be root
        if self.account:
            self.set_keys([], read_sshd(self.name))
            if self.record.get("created"):
                self.change(f"remove, but keep {self.account.pw_dir}", lambda: run("userdel", self.name))
            else:
                self.set_groups(set(self.record.get("left", ())))
                self.restore_expiry()
                self.restore_shell()
                self.remove_first_password()
        else:
            self.require_no_successor()
        self.site.records.pop(self.name)

    def require_no_successor(self):
        """An account that was renamed still has all that this playbook has given it."""
        successor = look_up(pwd.getpwuid, self.record["uid"]) if "uid" in self.record else None
        if not successor:
            return
        lines = []
        for pattern in read_sshd(successor.pw_name)["authorizedkeysfile"]:
            path, owner = locate_keys(successor, pattern)
            lines += run("sh", "-c", READ_KEYS, "sh", path, account=owner).splitlines()
        name = successor.pw_name
        if set(map(find_blob, self.record.get("keys", ()))).intersection(map(find_blob, lines)):
            fix = f"usermod -l {self.name} {name}, or remove the listed keys from that account"
            raise Problem(f"not changed, because it has been renamed to {name}; fix: {fix}")
        self.note(f"no longer exists; {name} has its uid, and stays as it is")

    def restore_expiry(self):
        if self.record.get("new_expiry", self.expiry) != self.expiry:
            self.note("keeps the expiry date, which someone has set since")
            self.record.pop("expiry", None)
        self.unlock(None)

    def restore_shell(self):
        shell = self.account.pw_shell
        if self.record.get("shell", shell) == shell:
            return
        if self.record.get("new_shell", shell) == shell:
            self.modify("restore the shell", "-s", self.record["shell"])
        else:
            self.note(f"keeps the shell {shell}, which someone has set since")

    def remove_first_password(self):
        if "password" not in self.record or not self.hash.strip("!*"):
            return
        if self.record.get("new_password") == digest(self.hash.lstrip("!")):
            self.modify("remove the password", "-p", self.record["password"])
        else:
            self.note(f"keeps the password, which may be their own; to lock it: passwd -l {self.name}")


def digest(text):
    return hashlib.sha256(text.encode()).hexdigest()


def is_shared(pattern):
    return pattern.startswith("/") and not re.search("%[huU]", pattern)


def find_blob(line):
    """Return the key itself, without options and comment, or ""."""
    match = re.match(r"(?!\s*#).*?(AAAA\S+)", line)
    return match.group(1) if match else ""


def split_key_lines(lines, blobs):
    """Return the lines with these keys in our block of authorized_keys, and all others."""
    ours = []
    others = []
    is_inside = False
    for line in lines:
        if line in (BEGIN, END):
            is_inside = line == BEGIN
        elif is_inside and find_blob(line) in blobs:
            ours.append(line)
        else:
            others.append(line)
    return ours, others


def find_options(line):
    """Return what precedes the type of the key in a line of authorized_keys."""
    return re.sub(r"\S+\s+$", "", line.partition(find_blob(line))[0]).strip()


def count_keys(keys):
    return f"{len(keys)} key{'s' * (len(keys) != 1)}"


class KeyFile:
    """One authorized_keys, and the accounts that it opens."""

    def __init__(self, path, owner):
        self.path = path
        self.owner = owner
        self.accounts = []

    @property
    def names(self):
        return [account.pw_name for account in self.accounts]

    def read(self):
        return run("sh", "-c", READ_KEYS, "sh", self.path, account=self.owner).split("\n")

    def write(self, lines):
        """Replace the file, and keep its mode."""
        run("sh", "-c", REWRITE_KEYS, "sh", self.path, text="\n".join(lines), account=self.owner)


def list_key_files(logins):
    """Return the files in which sshd may look for the keys of any account."""
    patterns = [*DEFAULT_KEY_FILES, *read_sshd(logins[0].pw_name)["authorizedkeysfile"]]
    for path in ("/etc/ssh/sshd_config", *glob.glob("/etc/ssh/sshd_config.d/*")):  # for their Match blocks
        for value in re.findall(r"(?im)^[ \t]*AuthorizedKeysFile[ \t=]+([^#\n]+)", read(path)):
            patterns += [quoted or plain for quoted, plain in re.findall(r'"([^"]+)"|(\S+)', value)]
    files = {}
    for account in {account.pw_name: account for account in (*pwd.getpwall(), *logins)}.values():
        for pattern in sorted(set(patterns) - {"none"}):
            path, owner = locate_keys(account, pattern)
            file = files.setdefault(path, KeyFile(path, None if is_shared(pattern) else owner))
            if account not in file.accounts:
                file.accounts.append(account)
    return list(files.values())


def list_blobs(line):
    """Return what could be the key in a line of authorized_keys. Options can hold similar words."""
    return set() if line.lstrip().startswith("#") else set(re.findall(r"AAAA[A-Za-z0-9+/]+=*", line))


class Leavers:
    """Revokes the keys of leavers in all accounts, such as root, the job login and shared ones.

    A revoked line becomes a comment, so that it can be restored with its options.
    """

    def __init__(self, site, people, own_keys):
        self.site = site
        self.people = people
        self.own = set(map(find_blob, own_keys))
        self.stored = dict(line.split() for line in read(LEAVERS_KEYS).splitlines() if len(line.split()) == 2)
        self.revoked = {}
        """The leaver's name for each key that must open no account."""
        self.doubtful = {}
        """The same for keys that may be someone else's, which are only named."""
        self.files = []
        self.has_other_login_key = False
        self.is_prepared = False

    def prepare(self):
        """Choose the keys and store them, before the accounts change and forget theirs."""
        leavers = [wanted for wanted in self.people if wanted["locked"]]
        if not (leavers or self.stored):
            return
        self.files = list_key_files(self.site.logins)
        active = {
            (find_blob(key), wanted["name"]) for wanted in self.people if not wanted["locked"] for key in wanted["keys"]
        }
        if not self.site.is_undo:
            self.revoked = {blob: name for blob, name in self.stored.items() if (blob, name) not in active}
        for wanted in leavers:
            self.add_leaver(wanted, {blob for blob, _ in active})
        for blob in sorted(self.own.intersection(self.revoked).difference(self.stored)):
            name = self.revoked[blob]
            self.site.problems.append(f"{name}: a key is not revoked, because this playbook may log in with it")
        self.has_other_login_key = all(map(self.is_opened_by_own_key, self.site.logins))
        self.save({**self.stored, **self.revoked})
        self.is_prepared = True

    def add_leaver(self, wanted, active):
        name = wanted["name"]
        record = self.site.records.get(name, {})
        earlier = set(map(find_blob, record.get("keys", ())))
        for blob in set(map(find_blob, wanted["keys"])) | (earlier - active - self.own):
            self.revoked[blob] = name
        others = earlier.union(record.get("revoked", ()))
        for file in self.files:
            if file.names == [name]:
                others.update(*map(list_blobs, self.read(file)))
        self.doubtful.update(dict.fromkeys(others - self.own, name))

    def is_opened_by_own_key(self, login):
        """Whether one of the controller's keys, without restrictions, will still open this account."""
        usable = self.own - set(self.revoked)
        paths = {locate_keys(login, pattern)[0] for pattern in read_sshd(login.pw_name)["authorizedkeysfile"]}
        lines = (line for file in self.files if file.path in paths for line in self.read(file))
        return any(list_blobs(line) & usable and "command=" not in line.lower() for line in lines)

    def find_owner(self, line, account):
        """Return the leaver whose key is in the line, if this account may lose it. Otherwise, return ""."""
        is_login = account and any(login.pw_uid == account.pw_uid for login in self.site.logins)
        if is_login and not self.has_other_login_key:
            return ""
        return next((self.revoked[blob] for blob in list_blobs(line) - self.own if blob in self.revoked), "")

    def read(self, file):
        try:
            return file.read()
        except Problem as error:
            self.site.problems.append(f"cannot look for the keys of leavers in {file.path}: {error}")
            return []

    def apply(self):
        """Revoke keys, and restore those of people who are back."""
        if not self.is_prepared or not (self.revoked or self.stored or self.doubtful):
            return
        problems = len(self.site.problems)
        for file in self.files:
            self.update(file)
        if len(self.site.problems) == problems:  # otherwise, the next run must still know what to restore
            self.save(self.revoked)
        command = read_sshd(self.site.logins[0].pw_name).get("authorizedkeyscommand", ["none"])[0]
        if self.revoked and command != "none":
            self.site.notes.append(f"sshd also takes keys from {command}; remove those of leavers there")

    def update(self, file):
        old = self.read(file)
        where = f"{', '.join(file.names[:3])}{', …' if len(file.names) > 3 else ''} ({file.path})"
        new = []
        changes = []
        for line in old:
            revised, change = self.revise(line, file, where)
            new.append(revised)
            if change and change not in changes:
                changes.append(change)
        try:
            if changes and not self.site.is_dry:
                file.write(new)
        except Problem as error:
            self.site.problems += [f"{change} failed: {error}" for change in changes]
        else:
            self.site.changes += changes

    def revise(self, line, file, where):
        """Return the new line, and a description of the change or ""."""
        if line.startswith(REVOKED_EVERYWHERE):
            plain = line[len(REVOKED_EVERYWHERE) :]
            for blob in list_blobs(plain).intersection(self.stored).difference(self.revoked):
                return plain, f"{self.stored[blob]}: restore the key in {where}"
        for blob in list_blobs(line):
            if blob in self.revoked:
                name = self.revoked[blob]
                if all(self.find_owner(line, account) for account in file.accounts):
                    return REVOKED_EVERYWHERE + line, f"{name}: revoke the key in {where}"
                self.site.problems.append(
                    f"{name}: the key still opens {where}, because removing it could lock you out; "
                    "fix: run this playbook with another key"
                )
            elif blob in self.doubtful and self.doubtful[blob] not in file.names:
                name = self.doubtful[blob]
                self.site.notes.append(
                    f"{name}: a key of that account also opens {where}; to revoke it, list it in `keys`"
                )
        return line, ""

    def save(self, owners):
        spared = self.own.difference(self.stored)
        text = "".join(f"{blob} {name}\n" for blob, name in sorted(owners.items()) if blob not in spared)
        if self.site.is_dry or text == read(LEAVERS_KEYS):
            return
        if text:
            write(LEAVERS_KEYS, text, 0o644)
        else:
            os.unlink(LEAVERS_KEYS)


class Site:
    """The node, and what this run has to report."""

    def __init__(self, module):
        self.is_dry = module.check_mode
        self.login_group = module.params["login_group"]
        self.active = module.params["active"]
        self.is_undo = module.params["undo"]
        self.records = json.loads(read(RECORD) or "{}").get("people", {})
        logins = (look_up(pwd.getpwnam, name) for name in (module.params["login"], os.environ.get("SUDO_USER", "")))
        self.logins = [account for account in logins if account] or [pwd.getpwuid(0)]
        self.admins = {0, *(account.pw_uid for account in self.logins)}
        self.changes = []
        self.notes = []
        self.problems = []
        self.leavers = Leavers(self, module.params["people"], module.params["own_keys"])

    def attempt(self, action):
        try:
            action()
        except (Problem, OSError) as error:
            self.problems.append(f"cannot revoke the keys of leavers: {error}")

    def save(self):
        if self.records:
            write(RECORD, json.dumps({"schema": 1, "people": self.records}, indent=1), 0o600)
        elif os.path.exists(RECORD):
            os.unlink(RECORD)

    def visit(self, name, action, *arguments):
        person = Person(self, name)
        try:
            action(person, *arguments)
        except (Problem, OSError) as error:
            self.problems.append(f"{name}: {error}")
        self.changes += [f"{name}: {', '.join(person.changes)}"] * bool(person.changes)


def main():
    lists = {"type": "list", "elements": "str", "no_log": False}
    numbers = {"type": "int"}
    fields = {name: {} for name in ("name", "sudo", "shell")}
    fields.update(
        keys=lists,
        groups=lists,
        expires=numbers,
        uid=numbers,
        new_uid=numbers,
        locked={"type": "bool"},
        is_unknown={"type": "bool"},
        password={"no_log": True},
    )
    module = AnsibleModule(
        argument_spec={
            "people": {"type": "list", "elements": "dict", "required": True, "options": fields},
            "active": {"type": "list", "elements": "str", "default": []},
            "login": {"default": ""},
            "own_keys": {"type": "list", "elements": "str", "default": [], "no_log": False},
            "login_group": {"default": ""},
            "undo": {"type": "bool", "default": False},
        },
        supports_check_mode=True,
    )
    os.umask(0o022)
    os.environ.update(LC_ALL="C", PATH=os.environ.get("PATH", "") + ":/usr/sbin:/sbin")
    site = Site(module)
    people = module.params["people"]
    site.attempt(site.leavers.prepare)
    for wanted in people:
        site.visit(wanted["name"], Person.apply, wanted)
    for name in sorted(site.records.keys() - {wanted["name"] for wanted in people}):
        if site.is_undo:
            site.visit(name, Person.undo)
        elif (read_shadow(name) or ("", LOCKED))[1] != LOCKED:
            site.notes.append(f"{name}: no longer in the list, but not locked; fix: list it with `state: locked`")
        elif name in site.active and read_shadow(name):
            site.notes.append(f"{name}: still locked here, because this node's list lacks the name")
    site.attempt(site.leavers.apply)
    if not (people or site.records or site.is_undo):
        site.notes.append("gridtui_users lists nobody for this node")
    if not site.is_dry:
        site.save()
    diff = {"prepared": "\n".join(site.changes + site.notes)}
    module.exit_json(
        changed=bool(site.changes), diff=diff, changes=site.changes, notes=site.notes, problems=site.problems
    )


if __name__ == "__main__":
    main()
