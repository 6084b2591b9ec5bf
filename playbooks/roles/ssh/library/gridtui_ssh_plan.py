#!/usr/bin/python
"""Return the changes that this node's sshd needs. Runs on the node, and changes nothing.

"Our lines" are the settings that the role adds to sshd's configuration. The "mode" says where they go:

    dropin    in our own file in sshd_config.d
    include   in that file, which a new first line of sshd_config includes, so that it precedes all other settings
    block     between two marks at the top of sshd_config, for an sshd that does not know Include
    alone     only for trials: our lines without any of the node's own

"This login" is the SSH connection that runs the playbook. The plan must never lock it out.
The "socket" is the systemd unit that listens in sshd's place on some systems.
The "login group" is the group that our line AllowGroups names, so that only its members and administrators log in.
The "controller" is the machine that runs the playbook. A method `want_...` adds a change to the plan if it is needed.

The main fields of the plan:

    files      files and directories to write
    blocks     our marked lines to put into files of the distribution
    certs      host keys that need a new certificate
    joins      users to add to the login group
    obsolete   a file of an earlier run to remove, or ""
    added      the ports that will be newly opened, separated by spaces
    pending    true if a part has to wait for a change on the controller, so that the playbook must run again
"""

import fnmatch
import glob
import grp
import os
import pwd
import re
import shlex
import stat
import tempfile
import time
from contextlib import suppress
from pathlib import Path

from ansible.module_utils.basic import AnsibleModule

DOCUMENTATION = """
module: gridtui_ssh_plan
short_description: Plan the changes of the role ssh
description:
  - Returns C(plan), which has only C(refused) if the change would be unsafe.
  - Its C(mode) is C(dropin) (a file in sshd_config.d), C(include) (the file, and a line at the top of sshd_config, if
    other settings would take precedence) or C(block) (lines at the top of sshd_config, for an sshd without Include).
options:
  daemon: {description: The text of daemon.sh., type: str, required: true}
  state: {description: Apply or undo., choices: [present, absent], required: true}
  group: {description: The group for AllowGroups. If empty that is not set., type: str, required: true}
  users: {description: The group's members besides this login., type: list, elements: str, required: true}
  leavers: {description: People who have left. They do not join the group., type: list, elements: str, default: []}
  keep_login_port: {description: Never close the port of this login., type: bool, default: true}
  wanted: {description: The lines of templates/wanted.j2., type: str, default: ""}
"""

MAIN = "/etc/ssh/sshd_config"
FOLDER = "/etc/ssh/sshd_config.d"
NAME = "00-gridtui.conf"
DROPIN = f"{FOLDER}/{NAME}"
SOCKET_NAME = "zz-gridtui.conf"  # the last drop-in wins, and Ubuntu's is addresses.conf
SYSCONFIG = "/etc/sysconfig/sshd"
GENERATOR = "systemd/system-generators/sshd-socket-generator"
RECORD = "/var/lib/gridtui/record/ssh"
FIREWALL = "/etc/gridtui/firewall.nft"
HEADER = "# Made by gridtui (playbook ssh)."
BLOCK = re.compile(r"(?ms)^# begin gridtui\n(.*?)\n*^# end gridtui$\n?")
"""Our marked lines in a file of the distribution. The group is the text between the marks."""
UNPRINTABLE = re.compile("[^ -~]")
ADMIN_GROUPS = ("sudo", "wheel", "admin")
GRID_USER = "grid"
"""The default of ssh_users. Only a provisioned node has that account."""
ADDRESS_KEYWORDS = {"port", "listenaddress"}
SECONDS_PER_DAY = 86400
FIRST_PERSON_UID = 1000
NOBODY_UID = 65534
SHADOW_EXPIRY = re.compile(r"(?m)^([^:\n]+)(?::[^:\n]*){6}:(\d+)")
"""The name and the expiry day (field 8) in each line of /etc/shadow that has one."""
ACCOUNT_WITH_SHELL = re.compile(r"(?m)^([^:\n]+):[^:\n]*:(\d+):(?!.*(?:nologin|false)$)")
"""The name and the uid in each line of /etc/passwd whose shell allows a login."""
INCLUDED_FOLDER = re.compile(r"""(?<=[\s="'])(/etc/ssh/|\./)?(?=sshd_config\.d/)""")
"""What precedes `sshd_config.d/` in a path of an Include line: `/etc/ssh/`, `./` or nothing."""
WANTED_LINE = re.compile(r"(?m)^[ \t]*(\S+)[ \t]*(\S*)[ \t]*(.*?)[ \t]*$")
"""The first word, the second word and the rest of a line such as `must PermitEmptyPasswords no`."""
CERTIFICATE = re.compile(
    r"(?s)key: \S+ (?P<key>\S+)\s+Signing CA: \S+ (?P<ca>\S+).* to (?P<expiry>\S+)\s+"
    r"Principals:(?P<names>.*)Critical Opt"
)
"""The output of `ssh-keygen -L`. The groups `key` and `ca` are fingerprints."""
REQUIRED = """listenaddress hostkey pidfile permitrootlogin pubkeyauthentication passwordauthentication
    permitemptypasswords x11forwarding logingracetime maxsessions maxstartups clientaliveinterval clientalivecountmax
    loglevel kexalgorithms ciphers macs hostkeyalgorithms pubkeyaccepted(algorithms|keytypes)"""
"""Every sshd prints these keywords. Without one, the plan would take the administrator's choice for a default."""


class Refused(Exception):
    """The change is unsafe or impossible; the text is one line for the user."""


def read(path: str) -> str:
    """Return the text of a file, or "" if it does not exist."""
    with suppress(FileNotFoundError):
        return Path(path).read_bytes().decode("utf-8", "surrogateescape")
    return ""


def list_keywords(lines: list) -> set:
    """Return the keywords of these lines of sshd's configuration, in lower case."""
    return {line.split()[0].lower() for line in lines}


def find_account_name(user: str) -> str:
    """Return the node's own spelling of a user's name, or "" for an unknown user."""
    try:
        return pwd.getpwnam(user).pw_name
    except KeyError:
        return ""


def find_groups_of(user: str) -> set:
    """Return the names of a user's groups, as sshd compares them with AllowGroups. An unknown user has none."""
    names = set()
    with suppress(KeyError):
        for gid in os.getgrouplist(user, pwd.getpwnam(user).pw_gid):
            name = str(gid)  # for a group without a name
            with suppress(KeyError):
                name = grp.getgrgid(gid).gr_name
            names.add(name)
    return names


def read_our_lines() -> list:
    """Return the lines of sshd's configuration that an earlier run has written."""
    return "\n".join([read(DROPIN), *BLOCK.findall(read(MAIN))]).splitlines()


def find_allowed_groups(lines: list) -> list:
    """Return the groups of AllowGroups in these lines. One with spaces is between double quotes."""
    words = " ".join(re.findall(r"(?mi)^AllowGroups (.*)", "\n".join(lines)))
    return [word.strip('"') for word in re.findall(r'"[^"]*"|\S+', words)]


def quote_group(group: str) -> str:
    return f'"{group}"' if " " in group else group


def find_leavers_accounts(leavers: list, users: list) -> list:
    """Return the names that the leavers have on this node, and those of the users who are leavers.

    A directory may write `Ann` or `ann@example.org` for `ann`.
    """
    names = {*leavers, *filter(None, map(find_account_name, leavers))}
    lower_names = {name.lower() for name in names}
    for user in users:
        short_name = user.rpartition("\\")[2].partition("@")[0]
        if lower_names.intersection({user.lower(), short_name.lower()}):
            names.add(user)
    return sorted(names)


def is_allowed(groups: set, allowed_groups: list) -> bool:
    """Return whether one of the groups matches one of the patterns of AllowGroups."""
    return any(fnmatch.filter(groups, pattern) for pattern in allowed_groups)


def replace_port(address: str, port: str) -> str:
    """Replace the port in a socket's address such as `22`, `192.0.2.1:22` or `[::]:22`. Others stay as they are."""
    return re.sub(r"^([\[\d].*:)?\d+$", rf"\g<1>{port}", address)


def find_option_keyword(option: str) -> str:
    """Return the keyword of one of sshd's options in lower case: `ciphers` for `-oCiphers=aes256-ctr`."""
    return re.sub("^-o|=.*", "", option).lower()


def find_own_logins() -> set:
    """Return the users who may have opened this login, before it became root."""
    users = {os.environ.get("SUDO_USER"), os.environ.get("DOAS_USER")}
    with suppress(KeyError, ValueError):
        login_uid = int(read("/proc/self/loginuid"))  # the kernel keeps it through sudo
        users.add(pwd.getpwuid(login_uid).pw_name)
    return users - {None, ""}


def list_people() -> list:
    """Return the local accounts that are not the system's, have a shell and have not expired."""
    expiries = SHADOW_EXPIRY.findall(read("/etc/shadow"))
    expired = {user for user, day in expiries if int(day) * SECONDS_PER_DAY <= time.time()}
    accounts = ACCOUNT_WITH_SHELL.findall(read("/etc/passwd"))
    return [user for user, uid in accounts if FIRST_PERSON_UID <= int(uid) < NOBODY_UID and user not in expired]


class Sshd:
    """The node's sshd, which can be asked what it would do with our lines.

    The trials use a copy of its configuration in a temporary directory.
    """

    def __init__(self, module: AnsibleModule, copy: str) -> None:
        """Find sshd's systemd units and arguments, and link all drop-ins but ours into the empty directory `copy`.

        Raises Refused if sshd or its configuration is missing.
        """
        self._module = module
        self._copy = copy
        self._environment = {}  # variables for the functions of daemon.sh; the first two calls below need none
        if not self.run("command -v sshd"):
            raise Refused("cannot find sshd")
        if not os.path.isfile(MAIN):
            raise Refused(f"cannot find {MAIN}")

        # The three values are like `ssh.service`, `ssh.socket` and `-D $SSHD_OPTS`. Each may be empty.
        self.service, self.socket, command_line = self.run("print_units").split("\0")
        self._environment.update(service=self.service, socket=self.socket, command_line=command_line)
        # Red Hat 8 passes the system's choice of algorithms to sshd as options, in the variable CRYPTO_POLICY.
        self.policy = self.run("read_service_variable CRYPTO_POLICY") if "CRYPTO_POLICY" in command_line else ""
        self.arguments = self.read_arguments(self.policy)

        os.mkdir(f"{copy}/sshd_config.d")
        dropins = set(os.listdir(FOLDER)) if os.path.isdir(FOLDER) else set()
        for name in dropins - {NAME}:
            os.symlink(f"{FOLDER}/{name}", f"{copy}/sshd_config.d/{name}")

    def run(self, command: str, *arguments: str) -> str:
        """Run a shell command that can use the functions of daemon.sh, and return its output, even if it fails.

        The arguments become $1, $2 and so on.
        """
        functions = self._module.params["daemon"]
        argv = ["sh", "-c", f"{functions}\n{command}", "plan", *arguments]  # `plan` is $0
        _, output, _ = self._module.run_command(
            argv, environ_update=self._environment, expand_user_and_vars=False, errors="replace"
        )
        return output.rstrip("\n")

    def read_arguments(self, crypto_policy: str) -> str:
        """Return the arguments with which the service would start sshd, if CRYPTO_POLICY had this value."""
        return self.run('print_service_arguments "$1"', crypto_policy)

    def _write_config(self, lines: list, mode: str) -> str:
        """Put our lines into the copy of the configuration, and return the file for `sshd -f`.

        Both the main file and our drop-in are always written, so that nothing of the previous trial remains.
        """
        main = f"{self._copy}/sshd_config"
        dropin = f"{self._copy}/sshd_config.d/{NAME}"
        ours = "\n".join([*lines, ""])

        if mode == "include":
            text = f"Include {dropin}\n"
        elif mode == "block":
            text = ours
        else:
            text = ""
        nodes_own_text = BLOCK.sub("", read(MAIN))  # without our lines of an earlier run
        for line in nodes_own_text.split("\n"):
            if re.match(r"(?i)\s*include[\s=]", line):
                line = INCLUDED_FOLDER.sub(self._copy + "/", line)  # the copy must include the copied drop-ins
            text += line + "\n"

        Path(main).write_bytes(text.encode("utf-8", "surrogateescape"))
        Path(dropin).write_bytes(b"" if mode == "block" else ours.encode())
        return dropin if mode == "alone" else main

    def find_error(self, lines: list, mode: str) -> str:
        """Return why sshd would not start with our lines, or "" if it would."""
        output = self.run('print_config_error "$1"', self._write_config(lines, mode))
        first_line = output.strip().split("\n")[0].replace("\r", "")
        return first_line.replace(self._copy, os.path.dirname(MAIN))  # the user knows only the real paths

    def read_settings(self, lines: list, mode: str, arguments: str = "") -> dict:
        """Return sshd's effective settings with our lines: a list of values for each keyword in lower case.

        `arguments` are further arguments for sshd. The result is empty if sshd fails.
        """
        settings = {}
        output = self.run('print_settings "$@"', self._write_config(lines, mode), arguments)
        for keyword, value in re.findall(r"(?m)^(\S+) (.*)", output):
            settings.setdefault(keyword, []).append(value)
        return settings

    def list_ports(self, addresses: list) -> list:
        """Return the distinct TCP ports of addresses such as `[::]:22`, sorted and as text."""
        return self.run('printf "%s\\n" "$@" | extract_ports', *addresses).split()

    def list_socket_addresses(self, ports: list) -> list:
        """Return the addresses that the socket has without our drop-in.

        From Ubuntu 24.04, a generator of systemd replaces the unit's addresses with the ports in sshd's settings.
        `ports` are those ports. They are used only on a node with that generator.
        """
        # A file in /etc overrides the distribution's generator. A link to /dev/null there switches it off.
        generator = f"/etc/{GENERATOR}" if os.path.exists(f"/etc/{GENERATOR}") else f"/usr/lib/{GENERATOR}"
        has_generator = os.access(generator, os.X_OK)
        generated_ports = " ".join(ports) if has_generator else ""
        skipped_dropins = f"^/run/|{SOCKET_NAME}"  # a pattern for the generator's drop-in, and for ours
        return self.run('list_socket_addresses "$@"', skipped_dropins, generated_ports).split()

    def read_group(self, name: str) -> str:
        """Return a group's line, as in /etc/group, or "" if the group does not exist."""
        return self.run('getent group "$1"', name)


class Planner:
    """Plans one run for one node.

    It collects our lines of sshd's configuration in `lines`, and what the role's tasks have to do in `plan`.
    `before` has sshd's settings without our lines. Each method may raise Refused.
    """

    def __init__(self, sshd: Sshd, keep_login_port: bool) -> None:
        self.sshd = sshd
        self.keep_login_port = keep_login_port
        # A block without lines leaves only the node's own configuration.
        self.before = sshd.read_settings(lines=[], mode="block", arguments=sshd.arguments)
        self.open_ports = sshd.run("list_open_ports").split()
        login_port = sshd.run("find_login_port")
        # It is "" if this login does not come through a port on which this sshd listens.
        self.login_port = login_port if login_port in self.open_ports else ""
        self.socket_file = f"/etc/systemd/system/{sshd.socket}.d/{SOCKET_NAME}" if sshd.socket else ""
        self.lines = []
        self.notes = []
        self.root_login = ""  # our value of PermitRootLogin
        self.ecdsa = ""  # "" keeps the ECDSA host key, "auto" drops it if that is safe, and another value drops it
        self.ca = ""  # `TYPE KEY` of the certificate authority, if host keys get certificates
        self.known_keys = set()  # the keys that the controller trusts for this node
        self.plan = {"files": [], "blocks": [], "certs": [], "joins": [], "obsolete": "", "pending": False, "added": ""}

    def plan_present(self, wanted: str, group: str, users: list, leavers: list) -> dict:
        """Return the plan that applies the lines of wanted.j2, and lets the users log in through the group."""
        self.require_settings()
        self.choose_lines(wanted)
        self.drop_ecdsa()
        ports = self.choose_ports()
        leavers = find_leavers_accounts(leavers, users)
        self.allow_group(group, users, leavers)
        self.review_allowed_groups(group, leavers)
        mode = self.choose_mode()
        self.plan["mode"] = mode

        bans_root = self.root_login == "no" and self.before["permitrootlogin"] != ["no"]
        if bans_root and find_own_logins() <= {"root"}:  # no other user is behind this login
            raise Refused("PermitRootLogin no would lock out this login; fix: log in as another user with sudo rights")

        self.want_lines(mode)
        self.want_socket(ports)
        self.want_policy(mode)
        differs = any(self.plan[key] for key in ("files", "blocks", "certs", "joins", "obsolete"))
        return self.finish(ports, differs)

    def want_lines(self, mode: str) -> None:
        """Plan to write our lines to the files that the mode uses."""
        if mode == "block":
            self.want_block(MAIN, "\n".join(self.lines))
        else:
            self.want_file(DROPIN, "0600", self.lines)
            self.want_block(MAIN, f"Include {DROPIN}" if mode == "include" else "")

    def plan_absent(self, group: str) -> dict:
        """Return the plan for an undo, which removes our lines and the login group. Refuses to lock anyone out.

        The plan has the group's members, because a rollback of the undo must recreate the group.
        """
        members = self.sshd.read_group(group).rpartition(":")[2]  # from a line such as `name:x:999:ann,bob`
        self.plan["members"] = members.replace(",", " ")
        self.want_block(MAIN, text="")
        self.want_block(SYSCONFIG, text="")
        ports = self.find_ports()  # the ports after the undo, because `self.lines` is empty

        has_our_files = bool(self.plan["blocks"]) or os.path.exists(DROPIN) or os.path.exists(self.socket_file)
        # If someone has deleted our files, sshd may still demand the group until it reloads. So the group counts too,
        # if the role has been applied. The directory RECORD shows that: it exists from the first run until the undo.
        differs = has_our_files or (os.path.isdir(RECORD) and bool(self.sshd.read_group(group)))
        if differs:
            self.require_valid(lines=[], mode="block", refusal="cannot undo: sshd would not start")
            self.require_same_logins(group)
            if self.closes_login(ports):
                new_port = ports[0] if ports else ""
                fix = f"run ssh without Port in ssh_settings, set ansible_port: {new_port}, then undo"
                raise Refused(f"cannot undo: that closes port {self.login_port}, which this login uses; fix: {fix}")
        return self.finish(ports, differs)

    def require_same_logins(self, login_group: str) -> None:
        """Raise Refused if an undo would lock out someone who can log in now.

        sshd admits the groups of all AllowGroups lines. Suppose that the administrator has added a second line. After
        the undo, only that line remains, so users who match only our line can no longer log in.
        """
        our_groups = find_allowed_groups(read_our_lines())
        their_groups = list(self.before.get("allowgroups", ()))  # sshd prints each, such as `domain users`, by itself
        if not their_groups:
            return  # without any AllowGroups, all groups may log in

        users = list_people()
        if self.before.get("permitrootlogin") != ["no"] and read("/root/.ssh/authorized_keys").strip():
            users.append("root")
        # The undo deletes the login group, unless the administrator's line names it. A matching pattern is not enough.
        removed_groups = set() if login_group in their_groups else {login_group}
        locked_out = []
        for user in users:
            groups = find_groups_of(user)
            if is_allowed(groups, our_groups) and not is_allowed(groups - removed_groups, their_groups):
                locked_out.append(user)

        if locked_out:
            missing = " ".join(quote_group(group) for group in our_groups if group not in their_groups)
            problem = "your own AllowGroups would then lock out " + ", ".join(locked_out)
            raise Refused(f"cannot undo: {problem}; fix: add `{missing}` to that line, or remove it")

    def finish(self, ports: list, differs: bool) -> dict:
        """Return the complete plan. `ports` are the planned ones, and `differs` says whether anything changes.

        If this login depends on an sshd that would not start at the next boot, it refuses any change.
        """
        boot_problem = self.sshd.run("print_boot_problem") if self.login_port else ""
        if boot_problem and differs:
            raise Refused(boot_problem)

        self.plan.update(
            differs=differs,
            listener=self.sshd.run("find_listening_unit"),
            socket_file=self.socket_file,
            open=" ".join(self.open_ports),
            planned=" ".join(ports),
        )
        notes = [UNPRINTABLE.sub("?", note) for note in (*self.notes, boot_problem) if note]
        return dict(self.plan, notes=notes)

    def require_valid(self, lines: list, mode: str, refusal: str) -> None:
        """Raise Refused, with `refusal` and sshd's error, if sshd would not start with these lines."""
        error = self.sshd.find_error(lines, mode)
        if error:
            raise Refused(f"{refusal}: {error}")

    def require_settings(self) -> None:
        """Raise Refused unless sshd's own configuration is valid, and all its settings can be read."""
        self.require_valid(
            lines=[], mode="block", refusal="sshd's configuration is already invalid, so nothing was changed"
        )
        if not self.before:
            hint = f"see systemctl cat {self.sshd.service}"
            raise Refused(f"sshd rejects the arguments of its service: {self.sshd.arguments}; {hint}")
        for pattern in REQUIRED.split():
            if not any(re.fullmatch(pattern, keyword) for keyword in self.before):
                raise Refused(f"cannot read sshd's settings, so nothing was changed: sshd -T did not print {pattern}")

    def choose_lines(self, wanted: str) -> None:
        """Turn the lines of wanted.j2 into our lines. The first word of each says what it is.

        must KEYWORD VALUE         a setting that overrides the node's own
        may KEYWORD VALUE          a setting that only replaces sshd's default
        root [VALUE]               the value of PermitRootLogin
        pick KEYWORD A,B           algorithms, of which only those count that sshd already offers
        known KEY                  a key that the controller trusts for this node
        ecdsa auto|false           when to drop the ECDSA host key
        cert TYPE KEY DAYS NAMES   the host keys need certificates from the authority with this key
        """
        defaults = self.sshd.read_settings(lines=[], mode="alone")
        for kind, word, rest in WANTED_LINE.findall(wanted):
            if kind in ("must", "may"):
                is_default = self.before.get(word.lower()) == defaults.get(word.lower())
                if self.is_supported(word, rest) and (kind == "must" or is_default):
                    self.lines.append(f"{word} {rest}")
            elif kind == "root":
                self.choose_root_login(word)
            elif kind == "pick":
                self.pick_algorithms(word, rest.split(","))
            elif kind == "known":
                self.known_keys.add(word)
            elif kind == "ecdsa":
                self.ecdsa = word.lower()
            elif kind == "cert":
                ca_key, days, names = rest.split(None, 2)
                self.want_certificates(word, ca_key, days, names)

    def choose_root_login(self, wanted_value: str) -> None:
        """Add PermitRootLogin. Without a wanted value, it is prohibit-password, or the current value if stricter."""
        stricter = {"no", "forced-commands-only"}.intersection(self.before["permitrootlogin"])
        if wanted_value:
            self.root_login = wanted_value
        elif stricter:
            self.root_login = stricter.pop()
        else:
            self.root_login = "prohibit-password"
        self.lines.append(f"PermitRootLogin {self.root_login}")

    def pick_algorithms(self, keyword: str, wanted_names: list) -> None:
        """Add a line with those of the wanted algorithms that sshd already offers, if there are any."""
        current = self.before.get(keyword.lower())
        if not current:
            return
        offered = current[0].split(",")
        names = [name for name in wanted_names if name in offered]
        if names:
            self.lines.append(f"{keyword} " + ",".join(names))

    def is_supported(self, keyword: str, value: str) -> bool:
        """Return whether this sshd knows the keyword. Raises Refused if the value is invalid."""
        if keyword.lower() == "match":
            raise Refused("Match is not supported: these settings precede all others")
        error = self.sshd.find_error([f"{keyword} {value}"], "alone")
        if "Bad configuration option" in error:
            self.notes.append(f"this sshd does not support {keyword}")
            return False
        if error:
            raise Refused(f"invalid value for {keyword}: {value}; see man sshd_config")
        if keyword.lower() == "challengeresponseauthentication":
            # An old alias, needed only if this sshd still lists it.
            return keyword.lower() in self.before
        return True

    def choose_mode(self) -> str:
        """Return the first mode in which all our lines take effect."""
        self.require_valid(self.lines, "alone", "invalid settings")
        wanted = self.sshd.read_settings(self.lines, "alone")
        keywords = list_keywords(self.lines) - ADDRESS_KEYWORDS  # these lines add up, and override nothing
        # The pattern matches no file, so only an sshd that does not know Include reports an error.
        lacks_include = self.sshd.find_error(["Include gridtui-none*.conf"], "alone")
        modes = ("block",) if lacks_include else ("dropin", "include")

        for mode in modes:
            self.require_valid(self.lines, mode, "with these lines sshd would not start")
            after = self.sshd.read_settings(self.lines, mode)
            # Sets, because a file that is included twice duplicates list entries.
            takes_effect = all(set(wanted.get(keyword, ())) == set(after.get(keyword, ())) for keyword in keywords)
            if after and takes_effect:  # `after` is empty if sshd has failed
                # The note is only for nodes that use drop-ins. On others, sshd_config may simply lack an Include line.
                other_dropins = set(glob.glob(f"{FOLDER}/*.conf")) - {DROPIN}
                if mode == "include" and other_dropins:
                    self.notes.append(f"other settings took precedence, so {MAIN} now includes {NAME} first")
                return mode
        raise Refused("cannot override sshd's existing configuration; see sshd -T")

    def want_file(self, path: str, permissions: str, lines: list) -> None:
        """Plan to write a file of our own, unless it has these lines and permissions (in octal) and belongs to root."""
        content = "\n".join([HEADER, *lines, ""])
        if read(path) == content:
            status = os.lstat(path)
            is_roots = status.st_uid == 0 and status.st_gid == 0
            if is_roots and stat.S_IMODE(status.st_mode) == int(permissions, 8):
                return

        directory = os.path.dirname(path)
        if not os.path.isdir(directory):
            self.plan["files"].append({"path": directory})  # an entry without content is a directory
        self.plan["files"].append({"path": path, "mode": permissions, "content": content})

    def want_block(self, path: str, text: str) -> None:
        """Plan to replace our marked lines in a file of the distribution. An empty text removes them."""
        if "\n".join(BLOCK.findall(read(path))) != text:
            self.plan["blocks"].append({"path": path, "text": text})

    def sets_addresses(self) -> bool:
        """Return whether our lines have Port or ListenAddress."""
        return bool(list_keywords(self.lines) & ADDRESS_KEYWORDS)

    def closes_login(self, ports: list) -> bool:
        """Return whether the port of this login must stay open, and is not among these ports."""
        return self.keep_login_port and bool(self.login_port) and self.login_port not in ports

    def find_addresses(self) -> list:
        """Return the addresses that sshd's settings have with our lines so far, such as `0.0.0.0:22`."""
        return self.sshd.read_settings(self.lines, "block", self.sshd.arguments).get("listenaddress", [])

    def find_ports(self) -> list:
        """Return the ports on which logins would arrive with our lines so far."""
        if self.sets_addresses():
            # A socket makes no difference here, because `want_socket` gives it the same ports.
            return self.sshd.list_ports(self.find_addresses())
        sshd_ports = self.sshd.list_ports(self.before.get("listenaddress", []))
        if self.sshd.socket:
            return self.sshd.list_ports(self.sshd.list_socket_addresses(sshd_ports))
        return sshd_ports

    def choose_ports(self) -> list:
        """Return the ports that will be open. If our lines would close the port of this login, add lines that keep it.

        It also puts the newly opened ports into the plan, and adds notes about ports that may be a surprise.
        """
        ports = self.find_ports()
        # The ports in our own lines, such as `Port 2222`.
        own_ports = {line.partition(" ")[2] for line in self.lines if line.lower().startswith("port ")}
        if self.closes_login(ports):
            # The login's port needs a line Port. Any such line turns off sshd's default port, so each of the wanted
            # ports needs a line too.
            missing = [port for port in (*ports, self.login_port) if port not in own_ports]
            own_ports.update(missing)
            ports = self.keep_login_port_open(ports, missing)

        if self.sets_addresses():
            # The role later waits for the added ports to open. It must not wait for an sshd that is stopped.
            if self.open_ports:
                self.plan["added"] = " ".join(port for port in ports if port not in self.open_ports)
            self.review_ports(ports, own_ports)
        return ports

    def keep_login_port_open(self, wanted_ports: list, missing: list) -> list:
        """Add a line Port for each of the `missing` ports, which include this login's, and return all resulting ports.

        The old port is closed only by a later run that logs in through one of the `wanted_ports`. That proves that the
        new port can be reached. Raises Refused if the lines do not keep the port open.
        """
        login_port = self.login_port
        new_port = wanted_ports[0] if wanted_ports else ""
        fix = f"set ansible_port: {new_port} in the inventory and run ssh again"
        self.notes.append(f"port {login_port} stays open because this login uses it; to close it, {fix}")
        self.plan["pending"] = True

        self.lines += [f"Port {port}" for port in missing]
        ports = self.find_ports()
        if login_port not in ports:
            reason = f"ListenAddress or sshd's command line sets another port; fix: add port {login_port} there"
            raise Refused(f"cannot keep port {login_port}, which this login uses: {reason}")
        return ports

    def review_ports(self, ports: list, own_ports: set) -> None:
        """Add a note for each port that our lines (`own_ports`) do not set, or that gridtui's firewall blocks."""
        rules = " ".join(re.findall(".*tcp dport.*", read(FIREWALL)))
        for port in ports:
            if own_ports and port not in own_ports:
                reason = "another line of sshd's configuration or its command line sets it"
                self.notes.append(f"port {port} stays open: {reason}")
            if os.path.isfile(FIREWALL) and port != self.login_port and not re.search(rf"\b{port}\b", rules):
                fix = "run the playbook firewall before you use that port"
                self.notes.append(f"the firewall has no rule for port {port}; fix: {fix}")

    def want_socket(self, ports: list) -> None:
        """Plan a drop-in that gives the socket sshd's addresses, because a socket ignores Port and ListenAddress.

        If none is needed, a drop-in from an earlier run is obsolete.
        """
        if not self.socket_file or not self.sets_addresses():
            self.plan["obsolete"] = self.socket_file if os.path.exists(self.socket_file) else ""
            return

        # The empty ListenStream removes the unit's own addresses. FreeBind allows an address that is not up yet.
        lines = ["[Socket]", "FreeBind=yes", "ListenStream="]
        # sshd may print more words after an address, such as `rdomain NAME`.
        addresses = {address.split()[0] for address in self.find_addresses()}
        hosts = {address.rpartition(":")[0] for address in addresses}
        if hosts == {"0.0.0.0", "[::]"}:  # noqa: S104 - only compared
            # sshd's settings name no particular address. So keep the socket's own addresses, which may be more limited,
            # and change only their ports.
            addresses = set()
            for original in self.sshd.list_socket_addresses(ports=[]):  # without the generator's ports
                addresses.update(replace_port(original, port) for port in ports)
        else:
            # Otherwise `[::]` would accept IPv4 too, which it does not in sshd's own settings.
            lines.append("BindIPv6Only=ipv6-only")
        lines += [f"ListenStream={address}" for address in sorted(addresses)]
        self.want_file(self.socket_file, "0644", lines)

    def want_policy(self, mode: str) -> None:
        """Plan to take the options that our lines replace out of the crypto policy, and note what still overrides them.

        The crypto policy is the system's choice of algorithms. Red Hat 8 passes it on sshd's command line, as options
        such as `-oCiphers=...`, and these override the configuration.
        """
        keywords = list_keywords(self.lines)
        options = self.sshd.policy.split()
        kept_options = [option for option in options if find_option_keyword(option) not in keywords]
        policy = " ".join(kept_options)
        self.want_block(SYSCONFIG, "" if kept_options == options else f'CRYPTO_POLICY="{policy}"')

        # Compare the settings without and with the arguments that the service will have.
        configured = self.sshd.read_settings(self.lines, mode)
        final = self.sshd.read_settings(self.lines, mode, self.sshd.read_arguments(policy))
        for keyword in sorted(keywords & final.keys()):
            if set(final[keyword]) - set(configured.get(keyword, ())):
                reason = f"sshd's command line sets it to {final[keyword][0]}; see systemctl cat {self.sshd.service}"
                self.notes.append(f"{keyword} is not applied: {reason}")

    def find_host_keys(self, algorithms: list) -> list:
        """Return the type and the public key of each host key that can be used with the algorithms."""
        text = "\n".join(read(f"{path}.pub") for path in self.before["hostkey"])
        usable = []
        for key_type, key in re.findall(r"(?m)^[ \t]*(\S+)[ \t]+(\S+)", text):  # the first two words of each line
            # An algorithm has the name of its key's type, except for RSA, where that name means the old SHA-1.
            algorithm = "rsa-sha2-512" if key_type == "ssh-rsa" else key_type
            if algorithm in algorithms:
                usable.append((key_type, key))
        return usable

    def drop_ecdsa(self) -> None:
        """Take ECDSA out of our line HostKeyAlgorithms, unless the controller could then not recognise the node.

        The key's files stay, so that an undo restores the same key.
        """
        old_lines = [line for line in self.lines if line.startswith("HostKeyAlgorithms ")]
        if not self.ecdsa or not old_lines or "ecdsa" not in old_lines[0]:
            return
        old_algorithms = old_lines[0].split()[1].split(",")
        algorithms = [name for name in old_algorithms if "ecdsa" not in name]
        other_keys = {key for _, key in self.find_host_keys(algorithms)}
        if not other_keys:
            self.notes.append("the ECDSA host key stays: sshd has no other usable host key")
            return

        if self.offers_ecdsa_now():  # otherwise no client can depend on that key
            # The controller still recognises the node if it trusts another host key, or the authority that signs them.
            ca_words = self.ca.split()  # the type and the key, or nothing
            knows_other_key = self.known_keys & {*other_keys, *ca_words}
            if self.ecdsa == "auto" and not knows_other_key:
                reason = "this controller's known_hosts has no other key of the node"
                fix = "log in once with ssh -o UpdateHostKeys=yes and run ssh again"
                self.notes.append(f"the ECDSA host key stays: {reason}; fix: {fix}")
                self.plan["pending"] = True
                return
            hint = "if other clients know only that key, set ssh_ecdsa_host_key: true"
            self.notes.append(f"this change turns off the ECDSA host key; {hint}")

        new_line = "HostKeyAlgorithms " + ",".join(algorithms)
        self.lines = [new_line if line in old_lines else line for line in self.lines]

    def offers_ecdsa_now(self) -> bool:
        """Return whether sshd offers an ECDSA host key with its real configuration, including our earlier lines."""
        algorithms = self.sshd.run("print_settings $MAIN | sed -n 's/^hostkeyalgorithms //p'").split(",")
        return any("ecdsa" in key_type for key_type, _ in self.find_host_keys(algorithms))

    def want_certificates(self, ca_type: str, ca_key: str, days: str, names: str) -> None:
        """Add a HostCertificate line for each host key, and plan to sign those that lack a good certificate.

        `ca_type` and `ca_key` are the two words of the certificate authority's public key.
        A certificate must be for the comma-separated `names`, and be valid for more than `days` days.
        """
        for kind in ("ed25519", "ecdsa", "rsa"):
            path = f"/etc/ssh/ssh_host_{kind}_key"
            if path not in self.before["hostkey"] or not os.path.isfile(f"{path}.pub"):
                continue
            self.ca = f"{ca_type} {ca_key}"  # it stays empty if no host key gets a certificate
            self.lines.append(f"HostCertificate {path}-cert.pub")
            line = read(f"{path}.pub").rstrip("\n")
            # The comment after the key may have any bytes, but the plan must be valid text. All but ASCII becomes `?`.
            key = line.encode("ascii", "replace").decode()
            if not self.has_certificate(path, int(days), names.split(",")):
                self.plan["certs"].append({"file": path, "key": key})

    def has_certificate(self, path: str, days: int, names: list) -> bool:
        """Return whether the host key has a certificate from our CA, for just these names, that outlasts the days."""
        certificate = CERTIFICATE.search(self.sshd.run('ssh-keygen -L -f "$1-cert.pub"', path))
        if not certificate or sorted(certificate["names"].split()) != sorted(names):
            return False

        # One line `BITS FINGERPRINT ...` for the host key, and one for the CA's key.
        listing = self.sshd.run('ssh-keygen -lf "$1.pub"; echo "$2" | ssh-keygen -lf -', path, self.ca)
        fingerprints = re.findall(r"(?m)^\d+ (\S+)", listing)
        needed_until = time.strftime("%Y-%m-%dT%H:%M:%S", time.localtime(time.time() + days * SECONDS_PER_DAY))
        return fingerprints == [certificate["key"], certificate["ca"]] and certificate["expiry"] > needed_until

    def allow_group(self, group: str, wanted_users: list, leavers: list) -> None:
        """Add AllowGroups for the login group and the administrators, and plan that the users join that group.

        It adds nothing if `group` is empty, or if the node's own settings already limit who may log in. But once
        our line is there, only the node's own AllowGroups replaces it: a later `DenyUsers ann` must let nobody in.
        """
        if not group:
            return
        restrictions = self.list_restrictions()
        has_limited_logins = set(find_allowed_groups(read_our_lines())) - set(find_allowed_groups(self.lines))
        keeps_limit = has_limited_logins and not self.before.get("allowgroups")
        if restrictions and not keeps_limit:
            examples = "; ".join(restrictions[:3])
            if len(restrictions) > 3:
                examples += "; ..."
            self.notes.append(f"logins are already restricted ({examples}): AllowGroups is not set")
            return

        allowed = [group]
        if self.root_login != "no":
            allowed.append("root")
        allowed += [name for name in ADMIN_GROUPS if self.sshd.read_group(name)]
        self.lines.append("AllowGroups " + " ".join(allowed))

        users = find_own_logins() | self.select_members(group, wanted_users, leavers)
        for user in sorted(users - {"root"}):  # root is allowed through its own group
            groups = find_groups_of(user)
            if groups and group not in groups:  # a user without groups does not exist on this node
                self.plan["joins"].append(user)
        if self.plan["joins"]:
            self.notes.append(f"new in the group {group}: {', '.join(self.plan['joins'])}")
        if self.sshd.read_group(group):
            self.require_local_group(group)
            self.review_other_people(group, users, leavers)
        else:
            self.plan["joins"].append("")  # for an empty name, the role's script only creates the group

    def select_members(self, group: str, users: list, leavers: list) -> set:
        """Return those of the users who may join the login group, and add a note for each of the others."""
        members = set()
        for user in users:
            name = find_account_name(user)
            if user in leavers:
                self.notes.append(
                    f"{user} is not added to {group}, because that is a leaver; fix: remove the name from ssh_users"
                )
            elif name == user:
                members.add(user)
            elif name:  # a directory may know other spellings, but a local group does not
                self.notes.append(f"{user} is not added to {group}, because the account is called {name} here")
            elif user != GRID_USER:
                self.notes.append(f"{user} is not added to {group}, because there is no such account here")
        return members

    def require_local_group(self, group: str) -> None:
        """Raise Refused if someone has to join the group, but it comes from a directory such as LDAP."""
        is_local = any(line.startswith(f"{group}:") for line in read("/etc/group").splitlines())
        if self.plan["joins"] and not is_local:
            names = ", ".join(self.plan["joins"])
            fix = "add them in your directory, or set ssh_group to a local group"
            raise Refused(f"cannot add {names} to {group}: it is not a local group; fix: {fix}")

    def list_restrictions(self) -> list:
        """Return the node's own settings that limit who may log in, such as `allowusers ann`."""
        restrictions = []
        for keyword, values in self.before.items():
            if keyword in ("allowusers", "allowgroups", "denyusers", "denygroups"):
                restrictions += [f"{keyword} {value}" for value in values]
        return restrictions

    def review_allowed_groups(self, login_group: str, leavers: list) -> None:
        """Add a note for groups that an earlier run has not allowed, and for each leaver whom a group lets in."""
        earlier_groups = find_allowed_groups(read_our_lines())
        our_groups = find_allowed_groups(self.lines)
        new_groups = sorted(set(our_groups) - set(earlier_groups))
        if earlier_groups and new_groups:
            self.notes.append(f"the members of {', '.join(new_groups)} may now log in too")

        allowed_groups = [*our_groups, *self.before.get("allowgroups", ())]
        for user in leavers:
            for group in sorted(find_groups_of(user) - {login_group}):
                if is_allowed({group}, allowed_groups):
                    self.notes.append(f"{user} has left, but the group {group} allows a login")

    def review_other_people(self, group: str, users: set, leavers: list) -> None:
        """Add a note for each person who is neither one of the users nor an administrator.

        Somebody may have been added to the group by hand, so nobody is removed.
        """
        local_names = {line.partition(":")[0] for line in read("/etc/passwd").splitlines()}
        members = self.sshd.read_group(group).strip().rpartition(":")[2].split(",")
        # Of a directory's many accounts, only the members of the group are of interest.
        directory_members = [user for user in members if user not in local_names and find_groups_of(user)]
        for user in [*list_people(), *directory_members]:
            groups = find_groups_of(user)
            if user in users or groups.intersection(ADMIN_GROUPS):
                continue
            if group in groups:
                fix = f"gpasswd -d {shlex.quote(user)} {group}"
                status = "has left" if user in leavers else "is not in ssh_users"
                self.notes.append(f"{user} {status}, but the group {group} still allows a login; fix: {fix}")
            elif user not in leavers:
                fix = f"add {user} to gridtui_users or ssh_users"
                self.notes.append(f"{user} cannot log in, because of the group {group}; fix: {fix}")


def main() -> None:
    options = {
        "daemon": {"type": "str", "required": True},
        "state": {"choices": ["present", "absent"], "required": True},
        "group": {"type": "str", "required": True},
        "users": {"type": "list", "elements": "str", "required": True},
        "leavers": {"type": "list", "elements": "str", "default": []},
        "keep_login_port": {"type": "bool", "default": True},
        "wanted": {"type": "str", "default": ""},
    }
    module = AnsibleModule(options, supports_check_mode=True)
    params = module.params
    try:
        with tempfile.TemporaryDirectory(dir="/run") as copy:  # writable even if the disk is full or read-only
            planner = Planner(Sshd(module, copy), params["keep_login_port"])
            if params["state"] == "present":
                plan = planner.plan_present(params["wanted"], params["group"], params["users"], params["leavers"])
            else:
                plan = planner.plan_absent(params["group"])
    except Refused as refusal:
        plan = {"refused": UNPRINTABLE.sub("?", str(refusal))}
    except OSError as error:
        module.fail_json(msg=f"cannot plan the change: {error}")
    module.exit_json(changed=False, plan=plan)


if __name__ == "__main__":
    main()
