#!/usr/bin/python
"""Make the accounts of a node match the list in the variable gridtui_users. Runs on the node.

`wanted` is one person's entry of that list, as the role's filter plugin has checked and completed it.
A "leaver" is a person who is listed as locked. A leaver's keys are "revoked": their lines become comments.
The "record" says what this module has changed about an account, so that an undo can restore it.
An "admin" is root or the login that runs the playbook. The module never takes access away from them.
A "blob" is the base64 text of a public key, which identifies it whatever options and comment its line has.
"Our block" is the lines between BEGIN and END in an authorized_keys file.
`sshd` is sshd's settings for one account, as read_sshd returns them.
A "directory" is a service such as LDAP that provides accounts from another machine.
An `account` is an entry of the module pwd. The "controller" is the machine that runs the playbook.

Some fields of `wanted`:

    locked       whether the person is a leaver
    sudo         "yes", "no", "nopasswd", or "" if the list does not say
    expires      days since 1970, or None
    uid          the uid in the list, or None
    new_uid      the uid that the account should have: the listed one, else that on most nodes, else one from the name
    is_unknown   whether none of the nodes in this run has an account of that name
"""

import contextlib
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
import stat
import subprocess
import tempfile
import time
import zlib
from functools import partial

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
  survey: {description: The lines that survey.sh has printed., type: list, elements: str, default: []}
  undo: {description: Restore what earlier runs have changed., type: bool, default: false}
"""

RECORD = "/var/lib/gridtui/users.json"
"""The records of all accounts, by name. A record can have these fields:

created        whether this module has created the account
uid            tells an undo whether the name still means the same account
joined, left   the groups that this module has made the account join and leave
keys           the lines that it has written to our block
revoked        the blobs that were listed once, and are no longer
inherited      the listed blobs that the account had before
locked         whether it has locked the password
expiry, shell, password               the earlier values
new_expiry, new_shell, new_password   the values that it has set, which tell an undo whether someone has changed them
                                      since; new_password is a digest of the hash
"""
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
FIRST_PERSON_ID = 1000
"""Lower uids and gids belong to the system."""
NOBODY_GID = 65534
SECONDS_PER_DAY = 86400
MAX_NAMED_PROCESSES = 10
DIRECTORY_FIX = (
    "fix: delete it in your directory and empty the node's cache (`sss_cache -E` or `nscd -i passwd`), "
    "or lock it there, test that a login fails, and take it off the list and out of ssh_users"
)

# These scripts get the path of a file with keys as $1. They are strings, because Ansible sends only this one file.
# They run as the file's owner: root cannot write to a home on NFS, and must not follow the owner's links.
# The temporary file is named after the node, because other nodes may write to that home at the same time.
WRITE_KEYS = """umask 077
file=$(readlink -m -- "$1")
directory=${file%/*}
new=$file.gridtui.$(uname -n)
if ! { mkdir -p "$directory" && cat >"$new" && mv -f "$new" "$file"; }; then
    rm -f "$new" 2>/dev/null
    exit 1
fi
if command -v restorecon >/dev/null; then
    restorecon "$directory" "$file" || true
fi"""
"""Writes the input to the file, which becomes private. restorecon sets the labels that SELinux expects."""
REWRITE_KEYS = """umask 077
file=$(readlink -m -- "$1")
new=$file.gridtui.$(uname -n)
if ! {
    cp -p -- "$file" "$new" &&
        chmod u+w "$new" &&
        cat >"$new" &&
        chmod --reference="$file" "$new" &&
        mv -f "$new" "$file"
}; then
    rm -f "$new" 2>/dev/null
    exit 1
fi
if command -v restorecon >/dev/null; then
    restorecon "$file" || true
fi"""
"""Like WRITE_KEYS, but for a file that exists and keeps its permissions."""
READ_KEYS = '[ ! -f "$1" ] || [ ! -r "$1" ] || cat -- "$1"'
"""Prints the file if it can be read. sshd reads the file as its user too, and ignores it if it cannot."""
READ_KEYS_OR_FAIL = '[ ! -f "$1" ] || cat -- "$1"'
"""Prints the file if it exists, and fails if it cannot be read."""
FIND_WRITABLE = '[ ! -f "$1" ] || find -H "$1" "${1%/*}" -maxdepth 0 -perm -o+w'
"""Prints the paths of the file and of its directory, each only if anyone can write to it."""


class Problem(Exception):
    """Something cannot be done for one account. The text is one line for the user.

    It does not stop the changes to other accounts.
    """


def run(*argv, text=None, account=None):
    """Run a program with `text` as its input, and return its output. Raises Problem if it fails.

    It runs as the given account, or else as root.
    """

    def become_account():
        os.setgroups([])
        os.setgid(account.pw_gid)
        os.setuid(account.pw_uid)

    try:
        done = subprocess.run(  # noqa: UP022 - for Python 3.6
            argv,
            input=(text or "").encode("utf-8", "surrogateescape"),
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            preexec_fn=become_account if account else None,
            cwd="/",
            timeout=120,
            check=False,
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        raise Problem(f"cannot run {argv[0]}: {error}") from None
    if done.returncode:
        last_error_line = done.stderr.decode(errors="replace").strip().rpartition("\n")[2]
        raise Problem(last_error_line or f"{argv[0]} failed")
    return done.stdout.decode("utf-8", "surrogateescape")


def run_script(script, argument, text=None, account=None):
    """Like `run`, for a shell script that gets the argument as $1."""
    return run("sh", "-c", script, "sh", argument, text=text, account=account)


def look_up(find, key):
    """Call a function such as pwd.getpwnam, and return its entry, or None if there is none."""
    try:
        return find(key)
    except KeyError:
        return None


def add_group(name, gid):
    """Create a group, unless it exists. It gets this gid if that is free."""
    if look_up(grp.getgrnam, name):
        return
    if look_up(grp.getgrgid, gid):
        run("groupadd", name)
    else:
        run("groupadd", "-g", str(gid), name)


def read_local_groups():
    """Return the members of each group in /etc/group. Only these groups can be changed on the node. See group(5)."""
    rows = [line.split(":") for line in read("/etc/group").splitlines()]
    return {row[0]: row[3].split(",") for row in rows if len(row) == 4}


def select_directory_groups(names):
    """Return those of the groups that exist, but not in /etc/group."""
    return {name for name in set(names).difference(read_local_groups()) if look_up(grp.getgrnam, name)}


def split_group_names(entries):
    """Return the groups that the entries name. `docker video` names two, unless there is a group of that name."""
    names = []
    for entry in entries:
        names += [entry] if look_up(grp.getgrnam, entry) else entry.split()
    return names


def find_sudo_group():
    """Return the name of the group whose members may use sudo on this node."""
    local_groups = read_local_groups()
    for name in SUDO_GROUPS:
        if name in local_groups:
            return name
    return "sudo"


def read(path):
    """Return the text of a file, or "" if the file or its process in /proc does not exist."""
    try:
        with open(path, errors="replace") as file:
            return file.read()
    except (FileNotFoundError, ProcessLookupError):
        return ""


def write(path, text, mode, gid=-1):
    """Replace a file, completely or not at all. Missing directories are created. The gid -1 means the usual group."""
    os.makedirs(os.path.dirname(path), mode=0o755, exist_ok=True)
    with tempfile.NamedTemporaryFile(dir=os.path.dirname(path), prefix=".gridtui-", delete=False) as file:
        file.write(text.encode("utf-8", "surrogateescape"))
        file.flush()
        os.fchown(file.fileno(), -1, gid)
        os.fchmod(file.fileno(), mode)
        os.fsync(file.fileno())
    os.replace(file.name, path)


def write_home_keys(account, path, text, script):
    """Replace a file with keys in an account's home. `script` is WRITE_KEYS or REWRITE_KEYS.

    Usually the account runs the script. But a file that belongs to root is written by root, and stays root's.
    """
    with contextlib.ExitStack() as stack:
        try:
            pinned_path = pin_in_home(account, path, stack)
            status = os.lstat(pinned_path)
        except OSError:  # the file is missing, is behind a link, or is on NFS
            is_roots_file = False
        else:
            is_roots_file = status.st_uid == 0 and stat.S_ISREG(status.st_mode)

        if account.pw_uid == 0 or not is_roots_file:
            run_script(script, path, text=text, account=account)
            return
        try:
            write(pinned_path, text, stat.S_IMODE(status.st_mode), status.st_gid)
        except OSError as error:
            raise Problem(f"cannot write {path}: {error.strerror}") from None


def pin_in_home(account, path, stack):
    """Return another path for a file in an account's home, which the account cannot redirect with a link.

    It is valid until the ExitStack `stack` is closed. Raises OSError if a folder inside the home is a link.
    """
    *folders, name = os.path.relpath(path, account.pw_dir).split("/")
    descriptor = os.open(account.pw_dir, os.O_DIRECTORY)
    stack.callback(os.close, descriptor)
    for folder in folders:
        descriptor = os.open(folder, os.O_DIRECTORY | os.O_NOFOLLOW, dir_fd=descriptor)
        stack.callback(os.close, descriptor)
    return f"/proc/self/fd/{descriptor}/{name}"


def read_shadow(name):
    """Return the password's hash and the expiry of a local account, or None for any other name.

    The expiry is in days since 1970, or None for never. See shadow(5).
    """
    for line in read("/etc/shadow").splitlines():
        fields = line.split(":")
        if fields[0] == name:
            password_hash = fields[1]
            expiry = int(fields[7]) if fields[7].isdigit() else None
            return password_hash, expiry
    return None


def read_sshd(name):
    """Return sshd's settings for a login to this account: a list of words for each keyword in lower case."""
    settings = {}
    output = run("sshd", "-T", "-C", f"user={name},host=localhost,addr=127.0.0.1,lport=1")
    for line in output.splitlines():
        words = line.split()
        keyword = words[0].lower()
        # Each entry of these lists has its own line, and may have spaces, as in `domain users`.
        is_list = keyword in ("allowusers", "allowgroups", "denyusers", "denygroups")
        settings.setdefault(keyword, []).extend([" ".join(words[1:])] if is_list else words[1:])
    return settings


def matches_any(names, patterns):
    """Return whether one of the names matches one of the patterns of a setting such as AllowGroups."""
    return any(fnmatch.fnmatchcase(name, pattern) for name in names for pattern in patterns)


def list_processes(uid):
    """Return `NAME (PID)` for each process of a user, except zombies."""
    processes = []
    for path in glob.glob("/proc/[0-9]*/status"):
        status = read(path)  # lines such as `Name: bash`, `State: S`, `Pid: 123` and `Uid: 1000 ...`, with tabs
        is_zombie = "State:\tZ" in status
        if re.search(rf"^Uid:\s{uid}\s", status, re.M) and not is_zombie:
            name_and_pid = re.findall(r"^(?:Name|Pid):\s(.*)", status, re.M)
            processes.append("{} ({})".format(*name_and_pid))
    return processes


def locate_keys(account, pattern):
    """Return the path that a pattern of sshd's AuthorizedKeysFile gives for an account, and who writes that file.

    A pattern is like `.ssh/authorized_keys`, which is relative to the home, or `/etc/ssh/keys/%u`.
    A file in the home is written by the account itself. Any other is written by root, for which this returns None.
    """
    home = account.pw_dir
    path = pattern
    for token, value in (("%h", home), ("%u", account.pw_name), ("%U", str(account.pw_uid))):
        path = path.replace(token, value)
    path = os.path.join(home, path)
    is_in_home = path.startswith(home.rstrip("/") + "/")
    owner = account if is_in_home else None
    return path, owner


def format_day(days):
    """Return the date, as YYYY-MM-DD, that is this many days after 1 January 1970."""
    return (datetime.date(1970, 1, 1) + datetime.timedelta(days)).isoformat()


class Directories:
    """What survey.sh says about the node's directories."""

    def __init__(self, lines):
        records = [line.split(":") for line in lines if line.count(":") >= 2]
        states = [(service, state) for kind, service, state, *_ in records if kind == "directory"]
        self.services = {service for service, _ in states}
        self.failed = next((service for service, state in states if state in ("down", "offline", "hangs")), "")
        """The name of one that does not answer, or "". A name that the node does not know may then still be taken."""
        self.unlisted = next((service for service, state in states if state in ("unlisted", "cut")), "")
        """The name of one that does not list all its accounts, or ""."""
        self.past_logins = {name for kind, _, name, *_ in records if kind == "login"}
        """The names under which somebody has logged in. It is empty on a node without a directory."""
        self._found_names = sorted({name for kind, _, name, *_ in records if kind == "found"})
        self._domains = sorted({name for kind, _, name, *_ in records if kind == "domain"})
        self._accounts = None

    def list_accounts(self):
        """Return all accounts that are known, including the local ones. Only the first call asks the directories."""
        if self._accounts is None:
            found = [look_up(pwd.getpwnam, name) for name in self._found_names]
            self._accounts = [*pwd.getpwall(), *filter(None, found)]
        return self._accounts

    def find_twin(self, name):
        """Return a directory that has an account of this name too, or "".

        Locking the local account may not keep that one out. The directory may come first in nsswitch.conf, or also
        know it in capitals, as NAME@DOMAIN or as DOMAIN\\NAME.
        """
        local_lines = read("/etc/passwd").splitlines()
        for service in sorted(self.services):
            entry = run("sh", "-c", 'getent -s "$1" passwd -- "$2"; :', "sh", service, name).strip()
            if entry and entry not in local_lines:  # sssd may repeat /etc/passwd
                return service
        return ""

    def list_other_names(self, account):
        """Return the names of the further accounts that have the uid of this one, also in a directory."""
        names = {other.pw_name for other in self.list_accounts() if other.pw_uid == account.pw_uid}
        for service in self.services:
            entry = run("sh", "-c", 'getent -s "$1" passwd -- "$2"; :', "sh", service, str(account.pw_uid))
            names.add(entry.partition(":")[0].strip())
        return sorted(names - {"", account.pw_name})

    def find_full_name(self, name):
        """Return the name of an account that differs from this one only by its domain or its case, or ""."""
        if not self.services:
            return ""
        # sssd may answer only to a name with its domain.
        plain_account = look_up(pwd.getpwnam, name)
        for full_name in (f"{name}@{domain}" for domain in self._domains):
            account = look_up(pwd.getpwnam, full_name)
            if account and not (plain_account and plain_account.pw_uid == account.pw_uid):
                return full_name
        for account in self.list_accounts():
            short_name = account.pw_name.rpartition("\\")[2].partition("@")[0]
            if short_name.lower() == name.lower() and account.pw_name != name:
                return account.pw_name
        return ""

    def require_answer(self, refusal):
        """Raise Problem if a directory does not answer. `refusal` says what is therefore not done."""
        if self.failed:
            raise Problem(
                f"{refusal}, because the directory {self.failed} does not answer; fix: repeat when it is back"
            )


class Person:
    """One account on this node, and the changes that this run makes to it.

    `account` is None while the account does not exist. Each change is written to the record before it is made.
    """

    def __init__(self, site, name):
        self.site = site
        self.name = name
        self.account = look_up(pwd.getpwnam, name)
        self.record = site.records.get(name, {})
        self.hash, self.expiry = read_shadow(name) or ("*", None)  # the hash `*` means no password
        self.groups = {group for group, members in read_local_groups().items() if name in members}
        """Its local groups."""
        self.is_admin = bool(self.account) and self.account.pw_uid in site.admins
        # The "rule" is the file that allows sudo without a password.
        self.rule = "/etc/sudoers.d/gridtui-user-" + name.replace(".", "+")  # sudo skips names with a dot
        self.rule_text = f"# Written by the playbook users.\n{name} ALL=(ALL:ALL) NOPASSWD: ALL\n"
        self.changes = []

    def note(self, text):
        """Add a message about this account for the administrator."""
        self.site.notes.append(f"{self.name}: {text}")

    def has_password(self):
        """Return whether the account has a password, even a locked one. Without one, the hash has only `!` and `*`."""
        return bool(self.hash.strip("!*"))

    def change(self, description, action, **fields):
        """Store the keyword arguments in the record, call the action, and report the change by its description.

        A dry run only reports it. If the action raises Problem, the record is restored.
        """
        if not self.site.is_dry:
            self.site.records[self.name] = self.record
            old_record = dict(self.record)
            self.record.update(fields)
            self.site.save()
            try:
                action()
            except Problem:
                self.record.clear()
                self.record.update(old_record)
                self.site.save()
                raise
        self.changes.append(description)

    def modify(self, description, *options, **fields):
        """Run usermod with the options, and store the keyword arguments in the record. See `change`."""
        self.change(description, lambda: run("usermod", *options, self.name), **fields)

    def apply(self, wanted):
        """Make the account match its entry in the list. Raises Problem."""
        takes_access = wanted["locked"] or wanted["expires"] or wanted["sudo"] == "no"
        if self.is_admin and takes_access:
            raise Problem("not changed, because that would lock out the login that runs this playbook, or root")
        if self.account and not read_shadow(self.name):
            if wanted["locked"]:
                raise Problem(f"not locked, because it is not a local account; {DIRECTORY_FIX}")
            fix = "change it in your directory; to let it log in, list it in ssh_users instead"
            raise Problem(f"not changed, because it is not a local account; {fix}")
        if wanted["locked"]:
            self.apply_to_leaver(wanted)
            return

        wanted = {**wanted, "groups": split_group_names(wanted["groups"])}
        self.require_directory_groups(wanted["groups"])
        if not self.account:
            self.create(wanted)  # a dry run still has no account after this
        if not self.is_admin:
            # Even an unchanged account gets a record, so that a later run notices when the name leaves the list.
            self.site.records[self.name] = self.record
            if self.account:
                self.record.setdefault("uid", self.account.pw_uid)

        sshd = read_sshd(self.name)
        unwanted_groups = SUDO_GROUPS if wanted["sudo"] == "no" else ()
        groups = self.choose_groups(wanted, sshd)
        self.require_directory_groups(groups)  # the group for logging in may be one too
        self.set_groups(groups - select_directory_groups(groups), unwanted_groups)
        self.set_rule(is_wanted=wanted["sudo"] == "nopasswd")
        other_keys = self.set_keys(wanted["keys"], sshd)
        self.apply_expiry(wanted["expires"])
        self.unlock_password()
        if wanted["shell"]:
            self.set_shell(wanted["shell"])
        if wanted["password"]:
            self.set_first_password(wanted["password"])
        self.review(wanted, sshd, other_keys)

    def apply_to_leaver(self, wanted):
        """Lock the account. Raises Problem if the person may still log in with an account of a directory."""
        directories = self.site.directories
        if self.account:
            self.lock()
            if self.name in self.site.active:
                self.note("stays active on other nodes, whose lists say so")
        else:
            self.set_rule(is_wanted=False)
        directories.require_answer("may still have access")

        if not self.account:
            self.review_missing_account(wanted)
        elif directories.find_twin(self.name):
            raise Problem(f"may still log in with the directory's account of that name; {DIRECTORY_FIX}")
        else:
            full_name = directories.find_full_name(self.name)
            if full_name and not read_shadow(full_name):
                raise Problem(f"may still log in with the directory's account {full_name}; {DIRECTORY_FIX}")
            for other_name in directories.list_other_names(self.account):
                self.note(f"has the same uid as {other_name}; if that is the same person, list that name too")

    def review_missing_account(self, wanted):
        """Report what is left of a leaver who has no account. Raises Problem if the account only has another name."""
        full_name = self.site.directories.find_full_name(self.name)
        if full_name:
            raise Problem(f"not locked, because the account is called {full_name} here; fix: list that name")
        for group in sorted(self.groups):
            self.note(f"has no account, but is still in the group {group}; fix: gpasswd -d {self.name} {group}")
        former_account = find_former_account(self.name)
        if former_account:
            self.note(f"has no account any more, but still the home {former_account.pw_dir}")
            self.review_processes(former_account.pw_uid, login=former_account.pw_uid)
        elif wanted["is_unknown"] and not self.changes:
            self.note("not locked, because no selected node has an account of that name")

    def review_processes(self, uid, login):
        """Add a note if a leaver still runs programs. `login` is the name or the uid by which pkill finds them."""
        processes = list_processes(uid)
        if processes:
            names = ", ".join(processes[:MAX_NAMED_PROCESSES])
            unnamed_count = len(processes) - MAX_NAMED_PROCESSES
            if unnamed_count > 0:
                names += f" and {unnamed_count} more"
            self.note(f"still runs {names}; to end that: pkill -u {login}")

    def choose_groups(self, wanted, sshd):
        """Return the groups that the account needs: the listed ones, and those for logging in and for sudo."""
        groups = set(wanted["groups"])
        if self.site.login_group in sshd.get("allowgroups", ()):
            groups.add(self.site.login_group)
        if wanted["sudo"] == "yes":
            groups.add(find_sudo_group())
        return groups

    def list_all_groups(self):
        """Return the names of the groups that a login gets, including the primary one and those of directories."""
        primary_gid = self.account.pw_gid if self.account else NOBODY_GID
        entries = [look_up(grp.getgrgid, gid) for gid in os.getgrouplist(self.name, primary_gid)]
        return {entry.gr_name for entry in entries if entry}

    def require_directory_groups(self, groups):
        """Raise Problem if one of the groups comes from a directory, and the account is not in it already."""
        directory_groups = select_directory_groups(groups)
        if not directory_groups:
            return
        missing = ", ".join(sorted(directory_groups - self.list_all_groups()))
        if missing:
            refusal = "not changed" if self.account else "not created"
            fix = f"add {self.name} to it in your directory, or use a local group"
            raise Problem(f"{refusal}, because the group {missing} is not a local group; fix: {fix}")

    def set_shell(self, shell):
        """Change the account's shell. An admin's stays."""
        if not self.account or self.account.pw_shell == shell or self.is_admin:
            return
        original_shell = self.record.get("shell", self.account.pw_shell)
        self.modify(f"set the shell {shell}", "-s", shell, shell=original_shell, new_shell=shell)

    def set_first_password(self, password_hash):
        """Set the password only if the account has none, because people change their own."""
        if self.has_password():
            return
        self.change(
            "set the first password",
            lambda: run("chpasswd", "-e", text=f"{self.name}:{password_hash}\n"),
            password=self.hash,
            new_password=digest(password_hash),
        )
        self.hash = password_hash

    def create(self, wanted):
        """Create the account, with a home and a group of the same name. Raises Problem if that would be unsafe."""
        # A local account would take the place of the directory's account of that name, once that is back.
        self.site.directories.require_answer("not created")
        uid = wanted["new_uid"]
        shell = wanted["shell"]
        if not shell:
            shell = "/bin/bash" if os.path.exists("/bin/bash") else "/bin/sh"

        owner = look_up(pwd.getpwuid, uid)
        if owner:
            raise Problem(
                f"not created, because {owner.pw_name} has the uid {uid}; set a uid that is free on all nodes"
            )
        if not os.path.exists(shell):
            raise Problem(f"not created, because {shell} is not installed")
        group = look_up(grp.getgrnam, self.name)
        if group and (group.gr_gid < FIRST_PERSON_ID or group.gr_mem):
            raise Problem("not created, because it would get the rights of the group of that name")
        self.require_usable_home(uid)
        # After an undo, the home is still there, and shows that the earlier account was this one.
        is_former_account = self.name in self.site.directories.past_logins and not os.path.exists(f"/home/{self.name}")
        if is_former_account and not wanted["uid"]:
            fix = "set `state: locked` if that person has left, or else a `uid`"
            raise Problem(f"not created, because the directory may have had an account of that name; fix: {fix}")

        def add_account():
            add_group(self.name, gid=uid)
            # The hash `*` means no password. With the default `!`, an sshd without PAM would also refuse keys.
            options = ["--create-home", "-u", str(uid), "-g", self.name, "-s", shell, "-p", "*"]
            if not wanted["password"]:
                # Otherwise PAM would one day demand a change of the missing password, and refuse the keys until then.
                options += ["-K", "PASS_MAX_DAYS=-1"]
            run("useradd", *options, self.name)
            self.account = pwd.getpwnam(self.name)

        self.change(f"create with the uid {uid}", add_account, created=True, uid=uid)

    def require_usable_home(self, uid):
        """Raise Problem unless the new account's home belongs to its uid, or can be created."""
        home = f"/home/{self.name}"
        is_read_only = os.path.isdir("/home") and not os.access("/home", os.W_OK)
        if is_read_only and os.access("/home", os.R_OK):
            # This refreshes the cache of an NFS client, which remembers for a minute that the home was missing.
            os.listdir("/home")

        if os.path.exists(home):
            owner_uid = os.stat(home).st_uid
            if owner_uid != uid:
                fix = f"chown -R {uid} {home}"
                if owner_uid != 0:
                    fix += " or set that uid"
                raise Problem(f"not created, because {home} belongs to the uid {owner_uid}; fix: {fix}")
        elif is_read_only:
            fix = f"create {home} on the file server, for the uid {uid}"
            raise Problem(f"not created, because root cannot write to /home; fix: {fix}")

    def set_groups(self, wanted, unwanted=()):
        """Join the wanted groups. Leave the unwanted ones, and all others that this module has joined before.

        An admin leaves no group. The record's `joined` and `left` are the difference from the original groups, so
        joining a group that was left before only cancels that entry, and the other way round.
        """
        joined = set(self.record.get("joined", ()))
        left = set(self.record.get("left", ()))

        for group in sorted(wanted - self.groups):
            if group in left:
                left.remove(group)
            else:
                joined.add(group)
            exists = look_up(grp.getgrnam, group)
            if not exists:
                self.site.directories.require_answer(f"the group {group} is not created")
            description = f"join {group}" if exists else f"join the new group {group}"
            self.change(description, partial(self.join_group, group), joined=sorted(joined), left=sorted(left))

        may_leave = set() if self.is_admin else joined.union(unwanted)
        surplus = may_leave & (self.groups - wanted)
        for group in sorted(surplus):
            if group in joined:
                joined.remove(group)
            else:
                left.add(group)
            leave_group = partial(run, "gpasswd", "-d", self.name, group)
            self.change(f"leave {group}", leave_group, joined=sorted(joined), left=sorted(left))
            self.groups.discard(group)
        self.groups |= wanted

    def join_group(self, group):
        """Add the account to a group. A new group's gid follows from its name, so it is the same on all nodes."""
        gid = 10000 + zlib.crc32(group.encode()) % 10000
        add_group(group, gid)
        run("gpasswd", "-a", self.name, group)

    def set_rule(self, is_wanted):
        """Write or remove the file in sudoers.d that allows sudo without a password. An admin's is never removed."""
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
        """Return whether the account's file in sudoers.d exists, and has another text than ours."""
        return read(self.rule) not in ("", self.rule_text)

    def back_up_rule(self):
        """Save the account's file in sudoers.d if it has been edited, in the same way as the role `record` does."""
        if not self.is_rule_edited():
            return
        if self.site.is_dry:
            self.note(f"the edits in {self.rule} would be saved in {BACKUPS}")
            return
        now = time.strftime("%Y%m%d-%H%M%S")
        backup = f"{BACKUPS}/users-configuration-{now}"
        os.makedirs(BACKUPS, mode=0o700, exist_ok=True)
        write(backup + self.rule, read(self.rule), 0o440)
        self.note(f"the edits in {self.rule} are saved in {backup}")

    def read_keys(self, pattern):
        """Return the path, the writer (None for root) and the lines of a file of sshd's AuthorizedKeysFile."""
        path, owner = locate_keys(self.account, pattern)
        lines = run_script(READ_KEYS_OR_FAIL, path, account=owner).splitlines()
        return path, owner, lines

    def write_keys(self, description, path, owner, lines, **fields):
        """Like `change`, for replacing a file with keys. `owner` is the account that writes it, or None for root."""
        text = "".join(line + "\n" for line in lines)
        if owner:
            self.change(description, lambda: write_home_keys(owner, path, text, WRITE_KEYS), **fields)
        else:
            self.change(description, lambda: write(path, text, 0o644), **fields)

    def omit_leavers_keys(self, keys):
        """Return the keys without those that belong to a leaver, and add a note for each such leaver."""
        leaver_of_key = {key: self.site.leavers.find_owner(key, self.account) for key in keys}
        for leaver in sorted(set(leaver_of_key.values()) - {""}):
            self.note(f"does not get the key of the leaver {leaver}; remove it from the list")
        return [key for key in keys if not leaver_of_key[key]]

    def set_keys(self, keys, sshd):
        """Put the keys in our block of authorized_keys, and return the account's other lines that have a key.

        A key that has left the list is also revoked outside our block. People edit the file, so the record says which
        keys are ours. In an undo, the revoked lines are restored instead.

        The block goes into the first file of sshd's AuthorizedKeysFile. In any further files, keys are only revoked
        and restored. Raises Problem.
        """
        keys = self.omit_leavers_keys(keys)
        if not self.account:  # a dry run, which has not created it
            if keys:
                self.changes.append(f"add {count_keys(keys)}")
            return []

        first_pattern, *further_patterns = sshd["authorizedkeysfile"]
        if is_shared(first_pattern):
            raise Problem(f"keys not changed, because all accounts share {first_pattern}")
        path, owner, lines = self.read_keys(first_pattern)

        dropped = [key for key in self.record.get("keys", ()) if key not in keys]
        keys = keys + self.spare_admins_keys(dropped)
        # `listed` are the blobs that belong in our block. `gone` are those that were there once, and no longer belong.
        listed = collect_blobs(keys)
        gone = collect_blobs(dropped).union(self.record.get("revoked", ())) - listed
        # If the undo removes the account, its keys stay revoked: the home remains, and a new account may get it.
        is_restoring = self.site.is_undo and not self.record.get("created")

        # Find out which of the file's lines are ours.
        ours, others = split_key_lines(lines, listed | gone)
        inherited = self.find_inherited(listed, map(restore_leavers_line, others))
        ours, others = self.reassign_lines(ours, others, inherited, is_restoring)
        gone_in_others = gone & collect_blobs(others)
        if is_restoring and gone_in_others:
            self.note(f"keeps {count_keys(gone_in_others)} of the list, which someone else has installed too")

        # Build the new lines.
        revise = partial(revise_key_lines, listed=listed, gone=gone, is_restoring=is_restoring)
        further_lines = self.revise_further_files(further_patterns, revise)
        new_others = revise(others)
        restorable_others = [restore_leavers_line(line) for line in new_others]
        block = [self.choose_key_line(key, ours, restorable_others) for key in keys]
        new_lines = [*new_others, BEGIN, *block, END] if block else new_others

        # Describe the change. Without a description, the file is not written.
        added = [line for line in block if line not in ours]
        removed = collect_blobs(line for line in ours if line not in block)
        if not is_restoring:
            removed |= gone_in_others  # `revise` has revoked their lines
        description = describe_key_changes(added, removed, other_lines_differ=new_others != others)
        if not description and is_restoring and new_lines != lines:
            # No key comes or goes, but the file changes. For example, an inherited key moves out of our block.
            description = "keep its earlier keys"

        fields = {"keys": keys, "revoked": sorted(gone), "inherited": sorted(inherited)}
        if description:
            self.write_keys(description, path, owner, new_lines, **fields)
        # Record the keys even if nothing was written: with a shared home, another node may have written the file.
        self.record.update(fields)
        return [line for line in new_others + further_lines if find_blob(line)]

    def spare_admins_keys(self, dropped):
        """Return those of the `dropped` keys, which have left the list, that the account keeps all the same.

        Only an admin keeps any, so as not to be locked out, and not those that belong to a leaver.
        """
        if not self.is_admin:
            return []
        spared = [key for key in dropped if not self.site.leavers.find_owner(key, self.account)]
        if spared:
            self.note(f"{count_keys(spared)} not removed, because this playbook logs in as {self.name}")
        return spared

    def revise_further_files(self, patterns, revise):
        """Replace the lines of the account's further files with keys by `revise(lines)`, and return all new lines.

        A file that all accounts share stays as it is.
        """
        all_lines = []
        for pattern in patterns:
            path, owner, old_lines = self.read_keys(pattern)
            new_lines = old_lines if is_shared(pattern) else revise(old_lines)
            all_lines += new_lines
            if new_lines != old_lines:
                self.write_keys(f"update {path}", path, owner, new_lines)
        return all_lines

    def find_inherited(self, listed, other_lines):
        """Return the listed blobs that the account had before they were listed. An undo must not take them away.

        A blob is inherited if it is already in `other_lines`, the lines outside our block, in the run that first lists
        it. Later runs know that from the record.
        """
        recorded = collect_blobs(self.record.get("keys", ()))
        # A new record lacks this field, and so does one from an earlier release. Then all keys count as newly listed.
        has_checked_recorded = "inherited" in self.record
        newly_listed = listed - recorded if has_checked_recorded else listed | recorded
        newly_inherited = newly_listed & collect_blobs(other_lines)
        return newly_inherited.union(self.record.get("inherited", ()))

    def reassign_lines(self, ours, others, inherited, is_restoring):
        """Correct the split into our lines and the others by the record, and return both lists.

        Our block alone is not reliable, because people sort the file, and remove its comments and duplicates.
        `inherited` are the blobs that the account had before they were listed. `is_restoring` is true in an undo that
        keeps the account.
        """
        # Lines that this module has written, and that are now outside our block.
        written = self.record.get("keys", ())
        strays = [line for line in others if line in written and find_blob(line) not in inherited]
        # Keys that the account had before, and that are now only in our block. An undo must leave them.
        missing = inherited - collect_blobs(others) if is_restoring else set()
        only_copies = [line for line in ours if find_blob(line) in missing]

        ours = [line for line in ours if line not in only_copies] + strays
        others = [line for line in others if line not in strays] + only_copies
        return ours, others

    def choose_key_line(self, key, ours, others):
        """Return the line for a listed key, given the file's lines in our block and the others.

        Options that someone has added by hand, such as `restrict`, stay unless the list has its own.
        """
        listed_options = find_options(key)
        is_new = find_blob(key) not in collect_blobs(ours)
        if is_new and not listed_options:
            # If the key has restrictions outside our block, a plain copy in the block would lift them.
            edited_line = self.find_edited_line(key, others)
        else:
            edited_line = self.find_edited_line(key, ours)
        if not edited_line:
            return key

        options = find_options(edited_line)
        if listed_options:
            self.note(f"a key loses the options that someone has set, because the list has others: {options}")
            return key
        self.note(f"a key keeps the options that someone has set: {options}")
        return edited_line

    def find_edited_line(self, key, lines):
        """Return the first of the lines in which someone has given this listed key other options, or ""."""
        unedited_lines = [key, *self.record.get("keys", ())]
        for line in lines:
            is_edited_copy = find_blob(line) == find_blob(key) and line not in unedited_lines
            if is_edited_copy and find_options(line) not in ("", find_options(key)):
                return line
        return ""

    def set_expiry(self, days, description):
        """Set the day on which the account expires, in days since 1970. None means never."""
        if self.expiry == days:
            return
        date = "" if days is None else format_day(days)
        original_expiry = self.record.get("expiry", self.expiry)
        self.modify(description, "-e", date, expiry=original_expiry, new_expiry=days)
        self.expiry = days

    def lock(self):
        """Take away a leaver's logins, groups, sudo and keys. Running processes are not ended, but named in a note."""
        self.set_expiry(LOCKED, description="lock")
        # The hash `*` means no password, and a `!` in front means a locked one.
        has_unlocked_password = self.hash.strip("*") and not self.hash.startswith("!")
        if has_unlocked_password:
            self.modify("lock the password", "-L", locked=True)
        self.set_groups(wanted=set(), unwanted=SUDO_GROUPS)
        self.set_rule(is_wanted=False)

        self.review_processes(self.account.pw_uid, login=self.name)
        if os.path.exists(f"/var/lib/systemd/linger/{self.name}"):
            self.note(f"still has lingering services; to end them: loginctl disable-linger {self.name}")

        self.set_keys([], read_sshd(self.name))

    def apply_expiry(self, expires):
        """Make the account expire on the day `expires`, in days since 1970.

        With None, the account gets back the expiry that it had before this module changed it. That also unlocks a
        former leaver.
        """
        if expires or "expiry" in self.record:
            days = expires or self.record["expiry"]
            if days:
                description = f"expire on {format_day(days)}"
            elif self.expiry == LOCKED:
                description = "unlock"
            else:
                description = "never expire"
            self.set_expiry(days, description)

    def unlock_password(self):
        """Unlock the password if this module has locked it."""
        # `usermod -L` has put a `!` in front of the hash.
        if self.record.get("locked") and self.hash.startswith("!"):
            self.modify("unlock the password", "-U", locked=False)
            self.hash = self.hash[1:]

    def review(self, wanted, sshd, other_keys):
        """Report what would surprise the administrator later. `other_keys` are the lines outside our block."""
        if not self.is_admin:
            self.review_sshd_rules(sshd)
        if self.expiry is not None and self.expiry * SECONDS_PER_DAY <= time.time():
            self.note("cannot log in, because the account has expired")
        if self.account and 0 < self.account.pw_uid < FIRST_PERSON_ID:
            self.note("is an account of the system, not of a person")
        self.review_other_keys(wanted["keys"], other_keys)
        if self.account:
            self.review_permissions(wanted, sshd)
        self.review_sudo(wanted)
        if self.account:
            self.review_uid(wanted)

    def review_sshd_rules(self, sshd):
        """Add a note if sshd's AllowUsers, DenyUsers, AllowGroups or DenyGroups keep the account out."""
        groups = self.groups | {self.name}  # a new account's primary group has the same name
        groups |= select_directory_groups(self.list_all_groups())
        for kind, names in (("users", [self.name]), ("groups", groups)):
            denied = sshd.get("deny" + kind, [])
            allowed = sshd.get("allow" + kind, ["*"])
            if kind == "users":  # the host in USER@HOST is ignored. In a group's name, `@` is an ordinary character
                denied = [pattern.partition("@")[0] for pattern in denied]
                allowed = [pattern.partition("@")[0] for pattern in allowed]
            if matches_any(names, denied):
                self.note("cannot log in, because of sshd's Deny" + kind.title())
            elif not matches_any(names, allowed):
                self.note("cannot log in, because of sshd's Allow" + kind.title())

    def review_other_keys(self, listed_keys, other_keys):
        """Add notes if lines outside our block have unlisted keys, or listed keys with other options."""
        listed = collect_blobs(listed_keys)
        if not self.is_admin and any(find_blob(line) not in listed for line in other_keys):
            self.note("also has keys that are not in the list; they stay")

        listed_lines = {remove_comment(key) for key in listed_keys}
        copies = [line for line in other_keys if find_blob(line) in listed]
        if any(remove_comment(line) not in listed_lines for line in copies):
            self.note("has a listed key in authorized_keys with other options, too; each line lets it in")

    def review_permissions(self, wanted, sshd):
        """Add notes if sshd ignores keys because anyone can write to the home, or to a file with keys."""
        home = self.account.pw_dir
        if wanted["keys"] and os.path.isdir(home) and os.stat(home).st_mode & stat.S_IWOTH:
            self.note(f"cannot log in with a key, because others can write to {home}")
        for pattern in sshd["authorizedkeysfile"]:
            path, owner = locate_keys(self.account, pattern)
            for place in run_script(FIND_WRITABLE, path, account=owner).splitlines():
                self.note(f"anyone can write to {place}, so sshd ignores its keys; fix: chmod o-w {place}")

    def review_sudo(self, wanted):
        """Report it if the account cannot use the sudo that it should have, or has sudo although it should not."""
        if wanted["sudo"] == "yes" and not self.has_password() and not self.is_admin:
            self.note("has no password for sudo; set `password`, or `sudo: nopasswd`")
        if wanted["sudo"] == "no" and self.has_sudo():
            self.site.problems.append(
                f"{self.name}: still has sudo, through another rule or group; see `sudo -l -U {self.name}`"
            )

    def review_uid(self, wanted):
        """Add a note if the account has another uid than on most nodes. If the list sets the uid, raise Problem."""
        uid = self.account.pw_uid
        wanted_uid = wanted["new_uid"]
        if uid == wanted_uid:
            return
        fix = f"usermod -u {wanted_uid} {self.name}, then chown files outside the home"
        text = f"has the uid {uid}, not {wanted_uid}; fix: {fix}"
        if wanted["uid"]:
            raise Problem(text)
        self.note(text)

    def has_sudo(self):
        """Return whether the account may use sudo after this run."""
        if self.site.is_dry and self.changes:
            # sudo would still see what this run takes away. So look for other rules that begin with the name.
            files = {"/etc/sudoers", *glob.glob("/etc/sudoers.d/*")} - {self.rule}
            own_rule = re.compile(r"^\s*" + re.escape(self.name) + r"\s", re.M)
            return any(own_rule.search(read(path)) for path in files)
        if not shutil.which("sudo"):
            return False
        # sudo prints `User ann may run the following commands`. The `:` makes the script succeed even if sudo fails.
        return "may run" in run_script('sudo -n -l -U "$1"; :', self.name)

    def undo(self):
        """Undo what the record lists, and forget it. An account that this module has created is removed.

        An admin stays as it is. Raises Problem if the account still runs programs and would be removed, if its sudo
        rule has been edited, or if it has been renamed.
        """
        if self.is_admin:
            self.note("stays as it is, because this playbook logs in with it")
            return
        if self.account and self.record.get("created"):
            uid = self.account.pw_uid
            if "uid" in self.record and self.record["uid"] != uid:
                self.note("stays, because it has another uid than the account that this playbook has created")
                self.record["created"] = False
            elif list_processes(uid):
                raise Problem(f"not removed, because it still runs programs; to end them: pkill -u {self.name}")
        if self.is_rule_edited():
            fix = "move your own rules to another file, and delete this one"
            raise Problem(f"not changed, because {self.rule} has been edited; fix: {fix}")

        self.set_rule(is_wanted=False)  # even without the account: a new one of that name would get sudo
        if self.account:
            # In an undo, this also restores the revoked keys, unless the account is removed below.
            self.set_keys([], read_sshd(self.name))
            if self.record.get("created"):
                self.change(f"remove, but keep {self.account.pw_dir}", lambda: run("userdel", self.name))
            else:
                # This rejoins the groups that were left, and leaves those that were joined.
                self.set_groups(set(self.record.get("left", ())))
                self.restore_expiry()
                self.restore_shell()
                self.remove_first_password()
        else:
            self.require_no_successor()
        self.site.records.pop(self.name)

    def require_no_successor(self):
        """Raise Problem if the missing account has only been renamed, and so still has all that it was given.

        It counts as renamed if another account has its uid and one of its listed keys.
        """
        successor = look_up(pwd.getpwuid, self.record["uid"]) if "uid" in self.record else None
        if not successor:
            return
        name = successor.pw_name

        lines = []
        for pattern in read_sshd(name)["authorizedkeysfile"]:
            path, owner = locate_keys(successor, pattern)
            lines += run_script(READ_KEYS, path, account=owner).splitlines()
        if collect_blobs(self.record.get("keys", ())) & collect_blobs(lines):
            fix = f"usermod -l {self.name} {name}, or remove the listed keys from that account"
            raise Problem(f"not changed, because it has been renamed to {name}; fix: {fix}")
        self.note(f"no longer exists; {name} has its uid, and stays as it is")

    def restore_expiry(self):
        """Give the account its earlier expiry date and unlock its password. A date that someone has set since stays."""
        is_changed_since = "new_expiry" in self.record and self.record["new_expiry"] != self.expiry
        if is_changed_since:
            self.note("keeps the expiry date, which someone has set since")
            self.record.pop("expiry", None)  # without the earlier date, apply_expiry changes nothing
        self.apply_expiry(expires=None)
        self.unlock_password()

    def restore_shell(self):
        """Give the account its earlier shell, unless someone has set another since."""
        shell = self.account.pw_shell
        if "shell" not in self.record or self.record["shell"] == shell:
            return
        is_changed_since = "new_shell" in self.record and self.record["new_shell"] != shell
        if is_changed_since:
            self.note(f"keeps the shell {shell}, which someone has set since")
        else:
            self.modify("restore the shell", "-s", self.record["shell"])

    def remove_first_password(self):
        """Remove the password that this module has set, unless it has been changed since."""
        if "password" not in self.record or not self.has_password():
            return
        unlocked_hash = self.hash.lstrip("!")
        if self.record.get("new_password") == digest(unlocked_hash):
            self.modify("remove the password", "-p", self.record["password"])
        else:
            self.note(f"keeps the password, which may be their own; to lock it: passwd -l {self.name}")


def digest(text):
    """Return the SHA-256 of a text, in hexadecimal."""
    return hashlib.sha256(text.encode()).hexdigest()


def is_shared(pattern):
    """Return whether a pattern of sshd's AuthorizedKeysFile gives the same file for all accounts."""
    return pattern.startswith("/") and not re.search("%[huU]", pattern)


def find_blob(line):
    """Return the key in a line of authorized_keys, without type, options and comment. It always begins with AAAA.

    The result is "" for a comment, and for a line without a key.
    """
    match = re.match(r"(?!\s*#).*?(AAAA\S+)", line)
    return match.group(1) if match else ""


def split_key_lines(lines, blobs):
    """Split the lines of authorized_keys into two lists: those in our block with one of these blobs, and all others.

    The marks of the block are in neither. A line of our block stays ours while it is revoked as a leaver's.
    """
    ours = []
    others = []
    is_inside = False
    for line in lines:
        restored = restore_leavers_line(line)
        if line in (BEGIN, END):
            is_inside = line == BEGIN
        elif is_inside and find_blob(restored) in blobs:
            ours.append(restored)
        else:
            others.append(line)
    return ours, others


def find_options(line):
    """Return the options in a line `OPTIONS TYPE BLOB COMMENT` of authorized_keys, or "" if it has none."""
    options_and_type = line.partition(find_blob(line))[0]
    return re.sub(r"\S+\s+$", "", options_and_type).strip()  # without the last word, which is the type


def collect_blobs(lines):
    """Return the set of the keys in these lines of authorized_keys, as find_blob gives them."""
    return {find_blob(line) for line in lines}


def remove_comment(line):
    """Return a line `OPTIONS TYPE BLOB COMMENT` of authorized_keys without its comment."""
    return line.partition("AAAA")[0] + find_blob(line)


def revise_key_lines(lines, listed, gone, is_restoring):
    """Return lines from outside our block, with the blobs in `gone` revoked and those in `listed` restored.

    If `is_restoring` is true, all lines are restored.
    """
    new_lines = []
    for line in lines:
        restored = line[len(REVOKED) :] if line.startswith(REVOKED) else line
        if is_restoring or find_blob(restored) in listed:
            new_lines.append(restored)
        elif find_blob(line) in gone:
            new_lines.append(REVOKED + line)
        else:
            new_lines.append(line)
    return new_lines


def restore_leavers_line(line):
    """Return a line as it was before Leavers revoked it, and as it will be again if the leaver comes back."""
    return line[len(REVOKED_EVERYWHERE) :] if line.startswith(REVOKED_EVERYWHERE) else line


def describe_key_changes(added, removed, other_lines_differ):
    """Return a text such as `add 2 keys and remove 1 key`, or "" if no line changes.

    If only lines outside our block differ, then revoked keys have been restored there.
    """
    parts = []
    if added:
        parts.append(f"add {count_keys(added)}")
    if removed:
        parts.append(f"remove {count_keys(removed)}")
    if not parts and other_lines_differ:
        return "restore revoked keys"
    return " and ".join(parts)


def count_keys(keys):
    """Return `1 key`, `2 keys` and so on."""
    return "1 key" if len(keys) == 1 else f"{len(keys)} keys"


class KeyFile:
    """One authorized_keys file, and the accounts that it opens.

    `owner` is the account that reads and writes it, or None for root.
    """

    def __init__(self, path, owner):
        self.path = path
        self.owner = owner
        self.accounts = []

    @property
    def names(self):
        return [account.pw_name for account in self.accounts]

    def read(self):
        """Return the file's lines. A missing or unreadable file has one empty line."""
        return run_script(READ_KEYS, self.path, account=self.owner).split("\n")

    def write(self, lines):
        """Replace the file, and keep its mode."""
        text = "\n".join(lines)
        if self.owner:
            write_home_keys(self.owner, self.path, text, REWRITE_KEYS)
        else:
            run_script(REWRITE_KEYS, self.path, text=text)

    def describe(self):
        """Return the first accounts that the file opens, and its path: `ann, bob (/etc/ssh/keys)`."""
        names = ", ".join(self.names[:3])
        if len(self.names) > 3:
            names += ", …"
        return f"{names} ({self.path})"


def list_key_patterns(login):
    """Return all values of AuthorizedKeysFile that may apply to some account, sorted."""
    patterns = [*DEFAULT_KEY_FILES, *read_sshd(login.pw_name)["authorizedkeysfile"]]
    # sshd prints only those for this login. Match blocks in its configuration can have others.
    for path in list_sshd_files():
        patterns += find_sshd_values(path, "AuthorizedKeysFile")
    return sorted(set(patterns) - {"none"})


def list_sshd_files():
    """Return the paths of sshd's configuration files, including those that `Include` lines name."""
    found = set()
    patterns = ["sshd_config", "sshd_config.d/*"]
    while patterns:
        for path in glob.glob(os.path.join("/etc/ssh", patterns.pop())):
            if path not in found and os.path.isfile(path):
                found.add(path)
                patterns += find_sshd_values(path, "Include")
    return found


def find_sshd_values(path, keyword):
    """Return all values that one of sshd's configuration files has for a keyword, also in Match blocks."""
    values = []
    for words in re.findall(rf"(?im)^[ \t]*{keyword}[ \t=]+([^#\n]+)", read(path)):
        # A line can have several values, each with or without quotes.
        values += [quoted or plain for quoted, plain in re.findall(r'"([^"]+)"|(\S+)', words)]
    return values


def find_former_account(name):
    """Return what a deleted account was, as far as its home in /home tells, or None if there is no such home."""
    home = f"/home/{name}"
    if not os.path.isdir(home):
        return None
    status = os.stat(home)
    if look_up(pwd.getpwuid, status.st_uid):
        return None
    return pwd.struct_passwd((name, "*", status.st_uid, status.st_gid, "", home, ""))


def list_key_files(logins, other_accounts):
    """Return a KeyFile for each file in which sshd may look for the keys of any of these accounts.

    `logins` are the accounts that run the playbook, which a directory may not list.
    """
    patterns = list_key_patterns(logins[0])
    accounts = {account.pw_name: account for account in (*other_accounts, *logins)}
    files = {}
    for account in accounts.values():
        for pattern in patterns:
            path, owner = locate_keys(account, pattern)
            if path not in files:
                files[path] = KeyFile(path, None if is_shared(pattern) else owner)
            if account not in files[path].accounts:
                files[path].accounts.append(account)
    return list(files.values())


def list_blobs(line):
    """Return all words that could be the key in a line of authorized_keys. Options can hold similar words."""
    if line.lstrip().startswith("#"):
        return set()
    joined = re.sub("[\r\v\f]", "", line)  # sshd skips these inside a key
    return set(re.findall(r"AAAA[A-Za-z0-9+/]+=*", f"{line} {joined}"))


class Leavers:
    """Revokes the keys of leavers in all accounts, such as root, the job login and shared ones.

    A revoked line becomes a comment, so that it can be restored with its options.
    """

    def __init__(self, site, people, own_keys):
        self.site = site
        self.people = people
        self.own = collect_blobs(own_keys)
        """The keys with which the controller, the machine that runs the playbook, can log in."""
        rows = [line.split() for line in read(LEAVERS_KEYS).splitlines()]
        self.stored = dict(row for row in rows if len(row) == 2)
        """The leaver's name for each key that earlier runs have revoked."""
        self.revoked = {}
        """The leaver's name for each key that must open no account."""
        self.doubtful = {}
        """The leaver's name for each key that may be someone else's. Such a key is only reported, in a note."""
        self.files = []
        """A KeyFile for each file with keys on this node."""
        self.has_other_login_key = False
        """Whether the controller can log in to the accounts that run the playbook with a key that is not revoked."""
        self.is_prepared = False
        """Whether `prepare` has run to its end. Otherwise `apply` does nothing."""

    def prepare(self):
        """Choose the keys to revoke, and store them in LEAVERS_KEYS.

        This runs before the accounts change, because locking an account takes its keys out of its record.
        """
        leavers = [wanted for wanted in self.people if wanted["locked"]]
        if not (leavers or self.stored):
            return
        self.files = list_key_files(self.site.logins, self.site.directories.list_accounts())

        # The pairs of blob and name of all who are not locked.
        active = set()
        for wanted in self.people:
            if not wanted["locked"]:
                active.update((find_blob(key), wanted["name"]) for key in wanted["keys"])
        # Keys that earlier runs have revoked stay so, unless their person is active again. An undo restores them.
        if not self.site.is_undo:
            self.revoked = {blob: name for blob, name in self.stored.items() if (blob, name) not in active}
        active_blobs = {blob for blob, _ in active}
        for wanted in leavers:
            self.add_leaver(wanted, active_blobs)

        # A key of the controller may be listed for a leaver. `find_owner` and `save` spare it, so report that here.
        newly_listed_own_keys = self.own.intersection(self.revoked).difference(self.stored)
        for blob in sorted(newly_listed_own_keys):
            name = self.revoked[blob]
            self.site.problems.append(f"{name}: a key is not revoked, because this playbook may log in with it")
        self.has_other_login_key = all(self.is_opened_by_own_key(login) for login in self.site.logins)
        # The stored keys stay in the file until `apply` has restored the lines of those that are no longer revoked.
        self.save({**self.stored, **self.revoked})
        self.is_prepared = True

    def add_leaver(self, wanted, active_blobs):
        """Add a leaver's listed keys to `revoked`, and any other keys of that account to `doubtful`.

        A key from an earlier list is revoked too, unless the controller has it, or it is one of the `active_blobs`, the
        keys of people who are not locked.
        """
        name = wanted["name"]
        record = self.site.records.get(name, {})
        listed_earlier = collect_blobs(record.get("keys", ()))
        for blob in collect_blobs(wanted["keys"]) | (listed_earlier - active_blobs - self.own):
            self.revoked[blob] = name

        other_blobs = listed_earlier.union(record.get("revoked", ()))
        own_files = [file for file in self.files if file.names == [name]]  # these open only the leaver's account
        former_account = find_former_account(name)
        if former_account:
            own_files += [KeyFile(*locate_keys(former_account, pattern)) for pattern in DEFAULT_KEY_FILES]
        for file in own_files:
            for line in self.read(file):
                other_blobs |= list_blobs(line)
        for blob in other_blobs - self.own:
            self.doubtful[blob] = name

    def is_opened_by_own_key(self, login):
        """Return whether one of the controller's keys will still open this account, without a forced command."""
        usable = self.own - set(self.revoked)
        paths = {locate_keys(login, pattern)[0] for pattern in read_sshd(login.pw_name)["authorizedkeysfile"]}
        for file in self.files:
            if file.path not in paths:
                continue
            for line in self.read(file):
                if list_blobs(line) & usable and "command=" not in line.lower():
                    return True
        return False

    def find_owner(self, line, account):
        """Return the leaver whose key is in the line, or "" if there is none or this account must keep the key.

        The login that runs the playbook keeps all keys, unless the controller is known to have another one for it.
        """
        is_login = account and any(login.pw_uid == account.pw_uid for login in self.site.logins)
        if is_login and not self.has_other_login_key:
            return ""
        for blob in list_blobs(line) - self.own:
            if blob in self.revoked:
                return self.revoked[blob]
        return ""

    def read(self, file):
        """Return the lines of a KeyFile. If that fails, report the problem and return none."""
        try:
            return file.read()
        except Problem as error:
            self.site.problems.append(f"cannot look for the keys of leavers in {file.path}: {error}")
            return []

    def apply(self):
        """Revoke the leavers' keys in all files, and restore those of people who are no longer locked."""
        if not self.is_prepared or not (self.revoked or self.stored or self.doubtful):
            return
        earlier_problem_count = len(self.site.problems)
        for file in self.files:
            self.update(file)
        self.review_directories()
        # After a problem, the next run must still know what to restore.
        if len(self.site.problems) == earlier_problem_count:
            self.save(self.revoked)

        # sshd can also get keys from a program, whose keys this module cannot revoke.
        command = read_sshd(self.site.logins[0].pw_name).get("authorizedkeyscommand", ["none"])[0]
        if self.revoked and command != "none":
            self.site.notes.append(f"sshd also takes keys from {command}; remove those of leavers there")

    def review_directories(self):
        """Report that accounts of a directory were not searched, if that is so."""
        directories = self.site.directories
        if directories.failed:
            self.site.problems.append(
                f"the keys of leavers were not changed in the accounts of the directory {directories.failed}, "
                "because it does not answer; fix: repeat when it is back"
            )
        elif directories.unlisted and self.revoked:
            self.site.notes.append(
                f"{directories.unlisted} does not list all its accounts, so the keys of leavers may still open "
                "those that have no home in /home and have never logged in"
            )

    def update(self, file):
        """Revoke and restore keys in one KeyFile, and report the changes."""
        where = file.describe()
        new_lines = []
        changes = []
        for line in self.read(file):
            new_line, change = self.revise(line, file, where)
            new_lines.append(new_line)
            if change and change not in changes:
                changes.append(change)

        try:
            if changes and not self.site.is_dry:
                file.write(new_lines)
        except Problem as error:
            self.site.problems += [f"{change} failed: {error}" for change in changes]
        else:
            self.site.changes += changes

    def revise(self, line, file, where):
        """Revoke or restore the key in one line. Return the new line, and a description of the change or "".

        `where` describes the file for messages. A leaver's key that has to stay is reported.
        """
        if line.startswith(REVOKED_EVERYWHERE):
            restored = restore_leavers_line(line)
            for blob in list_blobs(restored):
                if blob in self.stored and blob not in self.revoked:
                    return restored, f"{self.stored[blob]}: restore the key in {where}"

        for blob in list_blobs(line):
            if blob in self.revoked:
                name = self.revoked[blob]
                # find_owner gives "" for an account that must keep the key.
                may_revoke = all(self.find_owner(line, account) for account in file.accounts)
                if may_revoke:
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
        """Write LEAVERS_KEYS, given the leaver's name for each blob. Without any, the file is deleted.

        The controller's own keys are left out, unless the file has them already.
        """
        spared = self.own.difference(self.stored)
        # Shell scripts read the file too, and take each name for one word.
        rows = [(blob, name.replace(" ", "_")) for blob, name in sorted(owners.items()) if blob not in spared]
        text = "".join(f"{blob} {name}\n" for blob, name in rows)
        if self.site.is_dry or text == read(LEAVERS_KEYS):
            return
        if text:
            write(LEAVERS_KEYS, text, 0o644)
        else:
            os.unlink(LEAVERS_KEYS)


class Site:
    """The node as a whole: the records of all accounts, the options of this run, and what it has to report."""

    def __init__(self, module):
        self.is_dry = module.check_mode
        self.login_group = module.params["login_group"]
        self.active = module.params["active"]
        """The names that some node's list has without locking them."""
        self.is_undo = module.params["undo"]
        self.directories = Directories(module.params["survey"])
        self.records = json.loads(read(RECORD) or "{}").get("people", {})
        login_names = [module.params["login"], os.environ.get("SUDO_USER", "")]
        accounts = [look_up(pwd.getpwnam, name) for name in login_names]
        self.logins = [account for account in accounts if account] or [pwd.getpwuid(0)]
        """The accounts that run the playbook."""
        self.admins = {0, *(account.pw_uid for account in self.logins)}
        """The uids of root and of those accounts."""
        self.changes = []
        self.notes = []
        self.problems = []
        self.leavers = Leavers(self, module.params["people"], module.params["own_keys"])

    def attempt(self, action):
        """Run one of the steps of Leavers. If it fails, report the problem."""
        try:
            action()
        except (Problem, OSError) as error:
            self.problems.append(f"cannot revoke the keys of leavers: {error}")

    def save(self):
        """Write the records to the node, or delete their file if there are none."""
        if self.records:
            write(RECORD, json.dumps({"schema": 1, "people": self.records}, indent=1), 0o600)
        elif os.path.exists(RECORD):
            os.unlink(RECORD)

    def visit(self, name, action, *arguments):
        """Call a method of Person for the account with this name, and collect its changes and its problem."""
        person = Person(self, name)
        try:
            action(person, *arguments)
        except (Problem, OSError) as error:
            self.problems.append(f"{name}: {error}")
        if person.changes:
            self.changes.append(f"{name}: " + ", ".join(person.changes))

    def review_unlisted(self, name):
        """Add a note if an account that has left this node's list is not locked, or is locked although it is active."""
        shadow = read_shadow(name)
        if not shadow:
            return
        _, expiry = shadow
        if expiry != LOCKED:
            self.notes.append(f"{name}: no longer in the list, but not locked; fix: list it with `state: locked`")
        elif name in self.active:
            self.notes.append(f"{name}: still locked here, because this node's list lacks the name")

    def apply(self, people):
        """Make the accounts match the list. In an undo, restore those that have a record and are not in the list."""
        self.attempt(self.leavers.prepare)
        for wanted in people:
            self.visit(wanted["name"], Person.apply, wanted)

        listed_names = {wanted["name"] for wanted in people}
        for name in sorted(self.records.keys() - listed_names):
            if self.is_undo:
                self.visit(name, Person.undo)
            else:
                self.review_unlisted(name)

        self.attempt(self.leavers.apply)
        if not (people or self.records or self.is_undo):
            self.notes.append("gridtui_users lists nobody for this node")
        if not self.is_dry:
            self.save()


def main():
    """Apply the list, or undo it, and report the changes, notes and problems to Ansible."""
    person_fields = {
        "name": {},
        "sudo": {},
        "shell": {},
        "keys": {"type": "list", "elements": "str", "no_log": False},
        "groups": {"type": "list", "elements": "str", "no_log": False},
        "expires": {"type": "int"},
        "uid": {"type": "int"},
        "new_uid": {"type": "int"},
        "locked": {"type": "bool"},
        "is_unknown": {"type": "bool"},
        "password": {"no_log": True},
    }
    module = AnsibleModule(
        argument_spec={
            "people": {"type": "list", "elements": "dict", "required": True, "options": person_fields},
            "active": {"type": "list", "elements": "str", "default": []},
            "login": {"default": ""},
            "own_keys": {"type": "list", "elements": "str", "default": [], "no_log": False},
            "login_group": {"default": ""},
            "survey": {"type": "list", "elements": "str", "default": []},
            "undo": {"type": "bool", "default": False},
        },
        supports_check_mode=True,
    )
    os.umask(0o022)
    os.environ.update(LC_ALL="C", PATH=os.environ.get("PATH", "") + ":/usr/sbin:/sbin")

    site = Site(module)
    site.apply(module.params["people"])

    diff = {"prepared": "\n".join(site.changes + site.notes)}
    module.exit_json(
        changed=bool(site.changes), diff=diff, changes=site.changes, notes=site.notes, problems=site.problems
    )


if __name__ == "__main__":
    main()
