#!/usr/bin/python
"""Return the changes that this node's sshd needs. Runs on the node, and changes nothing."""

import fnmatch
import glob
import grp
import os
import pwd
import re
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
UNPRINTABLE = re.compile("[^ -~]")
ADMIN_GROUPS = ("sudo", "wheel", "admin")
REQUIRED = """listenaddress hostkey pidfile permitrootlogin pubkeyauthentication passwordauthentication permitemptypasswords
    x11forwarding logingracetime maxsessions maxstartups clientaliveinterval clientalivecountmax loglevel
    kexalgorithms ciphers macs hostkeyalgorithms pubkeyaccepted(algorithms|keytypes)"""
"""Every sshd prints these keywords. Without one, the plan would take the administrator's choice for a default."""


class Refused(Exception):
    """The change is unsafe or impossible; the text is one line for the user."""


def read(path: str) -> str:
    with suppress(FileNotFoundError):
        return Path(path).read_bytes().decode("utf-8", "surrogateescape")
    return ""


def list_keywords(lines: list) -> set:
    return {line.split()[0].lower() for line in lines}


def find_groups_of(user: str) -> set:
    """The names that sshd compares with AllowGroups; none for an unknown user."""
    names = set()
    with suppress(KeyError):
        for gid in os.getgrouplist(user, pwd.getpwnam(user).pw_gid):
            name = str(gid)
            with suppress(KeyError):
                name = grp.getgrgid(gid).gr_name
            names.add(name)
    return names


def is_allowed(groups: set, allowed_groups: list) -> bool:
    return any(fnmatch.filter(groups, pattern) for pattern in allowed_groups)


def find_own_logins() -> set:
    """All users that this login may have come from."""
    users = {os.environ.get("SUDO_USER"), os.environ.get("DOAS_USER")}
    with suppress(KeyError, ValueError):
        users.add(pwd.getpwuid(int(read("/proc/self/loginuid"))).pw_name)
    return users - {None, ""}


def list_people() -> list:
    """The local accounts that are not the system's, have a shell and have not expired."""
    expiries = re.findall(r"(?m)^([^:\n]+)(?::[^:\n]*){6}:(\d+)", read("/etc/shadow"))
    expired = {user for user, day in expiries if int(day) * 86400 <= time.time()}
    accounts = re.findall(r"(?m)^([^:\n]+):[^:\n]*:(\d+):(?!.*(?:nologin|false)$)", read("/etc/passwd"))
    return [user for user, uid in accounts if 1000 <= int(uid) < 65534 and user not in expired]


class Sshd:
    """Asks sshd what it would do with our lines, in a copy of its configuration. Shares daemon.sh with the guard."""

    def __init__(self, module: AnsibleModule, copy: str) -> None:
        self._module = module
        self._copy = copy
        self._units = {}
        if not self.run("command -v sshd"):
            raise Refused("cannot find sshd")
        if not os.path.isfile(MAIN):
            raise Refused(f"cannot find {MAIN}")
        units = self.run('find_units; printf "%s\\0%s\\0%s" "$service" "$socket" "$command_line"')
        self.service, self.socket, command_line = units.split("\0")
        self._units = {"service": self.service, "socket": self.socket, "command_line": command_line}
        self.policy = self.run("service_variable CRYPTO_POLICY") if "CRYPTO_POLICY" in command_line else ""
        self.arguments = self.run('service_arguments "$1"', self.policy)
        os.mkdir(f"{copy}/sshd_config.d")
        for name in set(os.listdir(FOLDER) if os.path.isdir(FOLDER) else ()) - {NAME}:
            os.symlink(f"{FOLDER}/{name}", f"{copy}/sshd_config.d/{name}")

    def run(self, command: str, *arguments: str) -> str:
        """The output of a shell command that can use the functions of daemon.sh."""
        argv = ["sh", "-c", f"{self._module.params['daemon']}\n{command}", "plan", *arguments]
        done = self._module.run_command(argv, environ_update=self._units, expand_user_and_vars=False, errors="replace")
        return done[1].rstrip("\n")

    def _write_config(self, lines: list, mode: str) -> str:
        """Put our lines into the copy, and return the file for `sshd -f`. The mode `alone` leaves out all other lines."""
        main = f"{self._copy}/sshd_config"
        dropin = f"{self._copy}/sshd_config.d/{NAME}"
        ours = "\n".join([*lines, ""])
        text = {"include": f"Include {dropin}\n", "block": ours}.get(mode, "")
        for line in BLOCK.sub("", read(MAIN)).split("\n"):
            if re.match(r"(?i)\s*include[\s=]", line):
                line = re.sub(r"""(?<=[\s="'])(/etc/ssh/|\./)?(?=sshd_config\.d/)""", self._copy + "/", line)
            text += line + "\n"
        Path(main).write_bytes(text.encode("utf-8", "surrogateescape"))
        Path(dropin).write_bytes(b"" if mode == "block" else ours.encode())
        return dropin if mode == "alone" else main

    def find_error(self, lines: list, mode: str) -> str:
        """Why sshd would not start; empty if it would."""
        command = 'output=$(sshd -t -f "$1" 2>&1) || printf "%s\\n" "$output" "sshd -t failed"'
        output = self.run(command, self._write_config(lines, mode))
        return output.strip().split("\n")[0].replace("\r", "").replace(self._copy, os.path.dirname(MAIN))

    def read_settings(self, lines: list, mode: str, arguments: str = "") -> dict:
        """The list of values for each keyword, in lower case; empty if sshd fails."""
        settings = {}
        output = self.run('settings "$@"', self._write_config(lines, mode), arguments)
        for keyword, value in re.findall(r"(?m)^(\S+) (.*)", output):
            settings.setdefault(keyword, []).append(value)
        return settings

    def list_ports(self, addresses: list) -> list:
        return self.run('printf "%s\\n" "$@" | ports', *addresses).split()

    def list_socket_addresses(self, ports: list) -> list:
        """Without our drop-in. From Ubuntu 24.04, a generator replaces the unit's addresses with sshd's `ports`."""
        generator = f"/etc/{GENERATOR}" if os.path.exists(f"/etc/{GENERATOR}") else f"/usr/lib/{GENERATOR}"
        generated = " ".join(ports) if os.access(generator, os.X_OK) else ""
        return self.run('socket_addresses "$@"', f"^/run/|{SOCKET_NAME}", generated).split()

    def read_group(self, name: str) -> str:
        """Its line, as in /etc/group; empty if it does not exist."""
        return self.run('getent group "$1"', name)


class Planner:
    """Collects our lines of sshd's configuration in `lines`, and what the tasks have to do in `plan`."""

    def __init__(self, sshd: Sshd, keep_login_port: bool) -> None:
        self.sshd = sshd
        self.keep_login_port = keep_login_port
        self.before = sshd.read_settings([], "block", sshd.arguments)
        self.open_ports = sshd.run("open_ports").split()
        login_port = sshd.run("login_port")
        self.login_port = login_port if login_port in self.open_ports else ""
        self.socket_file = sshd.socket and f"/etc/systemd/system/{sshd.socket}.d/{SOCKET_NAME}"
        self.lines = []
        self.notes = []
        self.root_login = ""
        self.ecdsa = ""
        self.ca = ""
        self.known_keys = set()
        self.plan = {"files": [], "blocks": [], "certs": [], "joins": [], "obsolete": "", "pending": False, "added": ""}

    def plan_present(self, wanted: str, group: str, users: list) -> dict:
        self.require_settings()
        self.choose_lines(wanted)
        self.drop_ecdsa()
        ports = self.choose_ports()
        self.allow_group(group, find_own_logins() | set(users))
        mode = self.plan["mode"] = self.choose_mode()
        if self.root_login == "no" and self.before["permitrootlogin"] != ["no"] and find_own_logins() <= {"root"}:
            raise Refused("PermitRootLogin no would lock out this login; fix: log in as another user with sudo rights")
        if mode != "block":
            self.want_file(DROPIN, "0600", self.lines)
        self.want_block(MAIN, {"dropin": "", "include": f"Include {DROPIN}", "block": "\n".join(self.lines)}[mode])
        self.want_socket(ports)
        self.want_policy(mode)
        return self.finish(ports, any(self.plan[key] for key in ("files", "blocks", "certs", "joins", "obsolete")))

    def plan_absent(self, group: str) -> dict:
        """Also reports the group's members, because a rollback must recreate the group."""
        self.plan["members"] = self.sshd.read_group(group).rpartition(":")[2].replace(",", " ")
        self.want_block(MAIN, "")
        self.want_block(SYSCONFIG, "")
        ports = self.find_ports()
        differs = bool(self.plan["blocks"]) or os.path.exists(DROPIN) or os.path.exists(self.socket_file)
        # Even if someone has deleted our file, sshd may demand the group until it reloads.
        differs = differs or (os.path.isdir(RECORD) and bool(self.sshd.read_group(group)))
        if differs:
            self.require_valid([], "block", "cannot undo: sshd would not start")
            self.require_same_logins(group)
        if differs and self.closes_login(ports):
            fix = f"run ssh without Port in ssh_settings, set ansible_port: {''.join(ports[:1])}, then undo"
            raise Refused(f"cannot undo: that closes port {self.login_port}, which this login uses; fix: {fix}")
        return self.finish(ports, differs)

    def require_same_logins(self, login_group: str) -> None:
        """AllowGroups lines add up. Without ours, one that the administrator has added since is the only one."""
        our_lines = "\n".join([read(DROPIN), *BLOCK.findall(read(MAIN))])
        ours = " ".join(re.findall(r"(?mi)^AllowGroups (.*)", our_lines)).split()
        theirs = " ".join(self.before.get("allowgroups", ())).split()
        if not theirs:
            return
        users = list_people()
        if self.before.get("permitrootlogin") != ["no"] and read("/root/.ssh/authorized_keys").strip():
            users.append("root")
        # The login group stays only if a rule names it. A pattern does not keep it.
        removed = set() if login_group in theirs else {login_group}
        lost = []
        for user in users:
            groups = find_groups_of(user)
            if is_allowed(groups, ours) and not is_allowed(groups - removed, theirs):
                lost.append(user)
        if lost:
            missing = " ".join(group for group in ours if group not in theirs)
            problem = f"your own AllowGroups would then lock out {', '.join(lost)}"
            raise Refused(f"cannot undo: {problem}; fix: add `{missing}` to that line, or remove it")

    def finish(self, ports: list, differs: bool) -> dict:
        problem = self.login_port and self.sshd.run("boot_problem")
        if problem and differs:
            raise Refused(problem)
        listener = self.sshd.run("for unit in $socket $service; do is_active $unit && echo $unit && break; done")
        self.plan.update(differs=differs, listener=listener, socket_file=self.socket_file)
        self.plan.update(open=" ".join(self.open_ports), planned=" ".join(ports))
        return dict(self.plan, notes=[UNPRINTABLE.sub("?", note) for note in (*self.notes, problem) if note])

    def require_valid(self, lines: list, mode: str, refusal: str) -> None:
        error = self.sshd.find_error(lines, mode)
        if error:
            raise Refused(f"{refusal}: {error}")

    def require_settings(self) -> None:
        self.require_valid([], "block", "sshd's configuration is already invalid, so nothing was changed")
        if not self.before:
            hint = f"see systemctl cat {self.sshd.service}"
            raise Refused(f"sshd rejects the arguments of its service: {self.sshd.arguments}; {hint}")
        for pattern in REQUIRED.split():
            if not any(re.fullmatch(pattern, keyword) for keyword in self.before):
                raise Refused(f"cannot read sshd's settings, so nothing was changed: sshd -T did not print {pattern}")

    def choose_lines(self, wanted: str) -> None:
        defaults = self.sshd.read_settings([], "alone")
        for kind, keyword, value in re.findall(r"(?m)^[ \t]*(\S+)[ \t]*(\S*)[ \t]*(.*?)[ \t]*$", wanted):
            current = self.before.get(keyword.lower())
            if kind in ("must", "may") and self.is_supported(keyword, value):
                if kind == "must" or current == defaults.get(keyword.lower()):
                    self.lines.append(f"{keyword} {value}")
            elif kind == "root":
                stricter = {"no", "forced-commands-only"}.intersection(self.before["permitrootlogin"])
                self.root_login = keyword or (stricter.pop() if stricter else "prohibit-password")
                self.lines.append(f"PermitRootLogin {self.root_login}")
            elif kind == "pick" and current:
                names = [name for name in value.split(",") if name in current[0].split(",")]
                if names:
                    self.lines.append(f"{keyword} {','.join(names)}")
            elif kind == "known":
                self.known_keys.add(keyword)
            elif kind == "ecdsa":
                self.ecdsa = keyword.lower()
            elif kind == "cert":
                self.want_certificates(keyword, *value.split(None, 2))

    def is_supported(self, keyword: str, value: str) -> bool:
        if keyword.lower() == "match":
            raise Refused("Match is not supported: these settings precede all others")
        error = self.sshd.find_error([f"{keyword} {value}"], "alone")
        if "Bad configuration option" in error:
            self.notes.append(f"this sshd does not support {keyword}")
            return False
        if error:
            raise Refused(f"invalid value for {keyword}: {value}; see man sshd_config")
        # An old alias, needed only if this sshd still lists it.
        return keyword.lower() != "challengeresponseauthentication" or keyword.lower() in self.before

    def choose_mode(self) -> str:
        """The first mode in which all our lines take effect."""
        self.require_valid(self.lines, "alone", "invalid settings")
        alone = self.sshd.read_settings(self.lines, "alone")
        keywords = list_keywords(self.lines) - {"port", "listenaddress"}  # these lines add up
        lacks_include = self.sshd.find_error(["Include gridtui-none*.conf"], "alone")
        for mode in ("block",) if lacks_include else ("dropin", "include"):
            self.require_valid(self.lines, mode, "with these lines sshd would not start")
            after = self.sshd.read_settings(self.lines, mode)
            # Sets, because a file that is included twice duplicates list entries.
            if after and all(set(alone.get(keyword, ())) == set(after.get(keyword, ())) for keyword in keywords):
                if mode == "include" and set(glob.glob(f"{FOLDER}/*.conf")) - {DROPIN}:
                    self.notes.append(f"other settings took precedence, so {MAIN} now includes {NAME} first")
                return mode
        raise Refused("cannot override sshd's existing configuration; see sshd -T")

    def want_file(self, path: str, mode: str, lines: list) -> None:
        content = "\n".join([HEADER, *lines, ""])
        if read(path) == content:
            status = os.lstat(path)
            if (status.st_mode & 0o7777, status.st_uid, status.st_gid) == (int(mode, 8), 0, 0):
                return
        if not os.path.isdir(os.path.dirname(path)):
            self.plan["files"].append({"path": os.path.dirname(path)})
        self.plan["files"].append({"path": path, "mode": mode, "content": content})

    def want_block(self, path: str, text: str) -> None:
        """Our marked lines in a file of the distribution."""
        if "\n".join(BLOCK.findall(read(path))) != text:
            self.plan["blocks"].append({"path": path, "text": text})

    def sets_addresses(self) -> bool:
        return bool(list_keywords(self.lines) & {"port", "listenaddress"})

    def closes_login(self, ports: list) -> bool:
        return self.keep_login_port and self.login_port not in ("", *ports)

    def find_addresses(self) -> list:
        return self.sshd.read_settings(self.lines, "block", self.sshd.arguments).get("listenaddress", [])

    def find_ports(self) -> list:
        """The ports with our lines so far."""
        if self.sets_addresses():
            return self.sshd.list_ports(self.find_addresses())
        ports = self.sshd.list_ports(self.before.get("listenaddress", []))
        return self.sshd.list_ports(self.sshd.list_socket_addresses(ports)) if self.sshd.socket else ports

    def choose_ports(self) -> list:
        """A port is only closed by a login through another one: that proves that the other one can be reached."""
        ports = self.find_ports()
        login_port = self.login_port
        own_ports = {line.partition(" ")[2] for line in self.lines if line.lower().startswith("port ")}
        if self.closes_login(ports):
            fix = f"set ansible_port: {''.join(ports[:1])} in the inventory and run ssh again"
            self.notes.append(f"port {login_port} stays open because this login uses it; to close it, {fix}")
            self.plan["pending"] = True
            self.lines += [f"Port {port}" for port in (*ports, login_port) if port not in own_ports]
            own_ports.update(ports, [login_port])
            ports = self.find_ports()
            if login_port not in ports:
                reason = f"ListenAddress or sshd's command line sets another port; fix: add port {login_port} there"
                raise Refused(f"cannot keep port {login_port}, which this login uses: {reason}")
        if not self.sets_addresses():
            return ports
        self.plan["added"] = " ".join(port for port in ports if self.open_ports and port not in self.open_ports)
        rules = " ".join(re.findall(".*tcp dport.*", read(FIREWALL)))
        for port in ports:
            if own_ports and port not in own_ports:
                reason = "another line of sshd's configuration or its command line sets it"
                self.notes.append(f"port {port} stays open: {reason}")
            if os.path.isfile(FIREWALL) and port != login_port and not re.search(rf"\b{port}\b", rules):
                fix = "run the playbook firewall before you use that port"
                self.notes.append(f"the firewall has no rule for port {port}; fix: {fix}")
        return ports

    def want_socket(self, ports: list) -> None:
        """A socket ignores Port and ListenAddress, so it gets a drop-in with the same addresses."""
        if not self.socket_file or not self.sets_addresses():
            self.plan["obsolete"] = self.socket_file if os.path.exists(self.socket_file) else ""
            return
        lines = ["[Socket]", "FreeBind=yes", "ListenStream="]
        addresses = {address.split()[0] for address in self.find_addresses()}
        if {address.rpartition(":")[0] for address in addresses} == {"0.0.0.0", "[::]"}:  # noqa: S104 - only compared
            # Only the ports change: a socket that is limited to some addresses stays so.
            originals = self.sshd.list_socket_addresses([])
            addresses = {re.sub(r"^([\[\d].*:)?\d+$", rf"\g<1>{port}", old) for old in originals for port in ports}
        else:
            lines.append("BindIPv6Only=ipv6-only")
        self.want_file(self.socket_file, "0644", lines + [f"ListenStream={address}" for address in sorted(addresses)])

    def want_policy(self, mode: str) -> None:
        """EL8 passes the crypto policy on the command line. The options that our lines replace are taken out of it."""
        keywords = list_keywords(self.lines)
        options = self.sshd.policy.split()
        policy = " ".join(option for option in options if re.sub("^-o|=.*", "", option).lower() not in keywords)
        self.want_block(SYSCONFIG, "" if policy.split() == options else f'CRYPTO_POLICY="{policy}"')
        configured = self.sshd.read_settings(self.lines, mode)
        final = self.sshd.read_settings(self.lines, mode, self.sshd.run('service_arguments "$1"', policy))
        for keyword in sorted(keywords & final.keys()):
            if set(final[keyword]) - set(configured.get(keyword, ())):
                reason = f"sshd's command line sets it to {final[keyword][0]}; see systemctl cat {self.sshd.service}"
                self.notes.append(f"{keyword} is not applied: {reason}")

    def find_host_keys(self, algorithms: list) -> list:
        """The type and key of each host key that can be used with the algorithms."""
        text = "\n".join(read(f"{path}.pub") for path in self.before["hostkey"])
        keys = re.findall(r"(?m)^[ \t]*(\S+)[ \t]+(\S+)", text)
        return [(kind, key) for kind, key in keys if ("rsa-sha2-512" if kind == "ssh-rsa" else kind) in algorithms]

    def drop_ecdsa(self) -> None:
        """The key's files stay, so that undo restores the same key."""
        picked = [line for line in self.lines if line.startswith("HostKeyAlgorithms ")]
        if not self.ecdsa or not picked or "ecdsa" not in picked[0]:
            return
        algorithms = [name for name in picked[0].split()[1].split(",") if "ecdsa" not in name]
        other_keys = {key for _, key in self.find_host_keys(algorithms)}
        if not other_keys:
            self.notes.append("the ECDSA host key stays: sshd has no other usable host key")
            return
        offered = self.sshd.run("settings $MAIN | sed -n 's/^hostkeyalgorithms //p'").split(",")
        if any("ecdsa" in kind for kind, _ in self.find_host_keys(offered)):
            if self.ecdsa == "auto" and not self.known_keys & {*other_keys, *self.ca.split()}:
                reason = "this controller's known_hosts has no other key of the node"
                fix = "log in once with ssh -o UpdateHostKeys=yes and run ssh again"
                self.notes.append(f"the ECDSA host key stays: {reason}; fix: {fix}")
                self.plan["pending"] = True
                return
            hint = "if other clients know only that key, set ssh_ecdsa_host_key: true"
            self.notes.append(f"this change turns off the ECDSA host key; {hint}")
        self.lines = [f"HostKeyAlgorithms {','.join(algorithms)}" if line in picked else line for line in self.lines]

    def want_certificates(self, ca_type: str, ca_key: str, days: str, names: str) -> None:
        for path in (f"/etc/ssh/ssh_host_{kind}_key" for kind in ("ed25519", "ecdsa", "rsa")):
            if path not in self.before["hostkey"] or not os.path.isfile(f"{path}.pub"):
                continue
            self.ca = f"{ca_type} {ca_key}"
            self.lines.append(f"HostCertificate {path}-cert.pub")
            key = read(f"{path}.pub").rstrip("\n").encode("ascii", "replace").decode()
            if not self.has_certificate(path, int(days), names.split(",")):
                self.plan["certs"].append({"file": path, "key": key})

    def has_certificate(self, path: str, days: int, names: list) -> bool:
        """Whether the host key has a certificate from our CA, for just these names, that is valid for more days."""
        text = self.sshd.run('ssh-keygen -L -f "$1-cert.pub"', path)
        match = re.search(r"(?s)key: \S+ (\S+)\s+Signing CA: \S+ (\S+).* to (\S+)\s+Principals:(.*)Critical Opt", text)
        if not match or sorted(match[4].split()) != sorted(names):
            return False
        keys = self.sshd.run('ssh-keygen -lf "$1.pub"; echo "$2" | ssh-keygen -lf -', path, self.ca)
        renewal = time.strftime("%Y-%m-%dT%H:%M:%S", time.localtime(time.time() + days * 86400))
        return re.findall(r"(?m)^\d+ (\S+)", keys) == [match[1], match[2]] and match[3] > renewal

    def allow_group(self, group: str, users: set) -> None:
        """Set AllowGroups so that none of the users is locked out."""
        if not group:
            return
        keywords = [keyword for keyword in self.before if re.fullmatch("(allow|deny)(users|groups)", keyword)]
        rules = [f"{keyword} {value}" for keyword in keywords for value in self.before[keyword]]
        if rules:
            self.notes.append(f"logins are already restricted ({'; '.join(rules[:3])}): AllowGroups is not set")
            return
        allowed = [group, *(() if self.root_login == "no" else ("root",)), *filter(self.sshd.read_group, ADMIN_GROUPS)]
        self.lines.append("AllowGroups " + " ".join(allowed))
        for user in sorted(users - {"root"}):  # root is allowed through its own group
            groups = find_groups_of(user)
            if groups and group not in groups:
                self.plan["joins"].append(user)
        if not self.sshd.read_group(group):
            self.plan["joins"].append("")  # only creates the group
            return
        # Somebody may have been added by hand, so nobody is removed.
        for user in list_people():
            groups = find_groups_of(user)
            if user in users or groups.intersection(ADMIN_GROUPS):
                continue
            if group in groups:
                fix = f"gpasswd -d {user} {group}"
                self.notes.append(f"{user} is not in ssh_users, but the group {group} still allows a login; fix: {fix}")
            else:
                fix = f"add {user} to gridtui_users or ssh_users"
                self.notes.append(f"{user} cannot log in, because of the group {group}; fix: {fix}")


def main() -> None:
    options = {
        "daemon": {"type": "str", "required": True},
        "state": {"choices": ["present", "absent"], "required": True},
        "group": {"type": "str", "required": True},
        "users": {"type": "list", "elements": "str", "required": True},
        "keep_login_port": {"type": "bool", "default": True},
        "wanted": {"type": "str", "default": ""},
    }
    module = AnsibleModule(options, supports_check_mode=True)
    params = module.params
    try:
        with tempfile.TemporaryDirectory(dir="/run") as copy:  # writable even if the disk is full or read-only
            planner = Planner(Sshd(module, copy), params["keep_login_port"])
            if params["state"] == "present":
                plan = planner.plan_present(params["wanted"], params["group"], params["users"])
            else:
                plan = planner.plan_absent(params["group"])
    except Refused as refusal:
        plan = {"refused": UNPRINTABLE.sub("?", str(refusal))}
    except OSError as error:
        module.fail_json(msg=f"cannot plan the change: {error}")
    module.exit_json(changed=False, plan=plan)


if __name__ == "__main__":
    main()
