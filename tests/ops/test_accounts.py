"""Who can log in, by the rules of sshd_config(5), shadow(5), sudoers(5), pam.conf(5) and access.conf(5).

tests/lab/test_directory.py compares the usual cases with real logins.
"""

import pytest

from gridtui.ops.accounts import find_differing_uids, group_accounts, parse_accounts
from gridtui.playbooks.losses_ssh import explain_denial

KEY = "key:ann:256 SHA256:abc ann@laptop (ED25519)"
SSHD = {"passwordauthentication": "no", "usepam": "yes", "strictmodes": "yes"}
PASSWORDS = {"passwordauthentication": "yes"}
SET, LOCKED, NONE = (f"shadow:ann:{state}::0" for state in ("set", "locked", "none"))
FILE = "key_file:ann\nchecked:ann:/home/ann/keys"
GROUP_WRITABLE = f"{FILE}\nmode:664:1000:1000:/home/ann/keys"
BOTH = {"authenticationmethods": "publickey,password"}
SECOND_FACTOR = "publickey,keyboard-interactive:pam"
LOCKED_TWIN = KEY, "shadow:ann:set:1:0", "directory:ldap:listed", "twin:ann:ldap", "nslcd_exact"
LDAP_FIRST = "pam:account:pam_ldap:sufficient:"
UNIX = "pam:account:pam_unix:required:"
DEBIAN = "sshd_is_debians"
ACCESS = "pam:account:pam_access:required:"
SSS = "directory:sss:unlisted\npam:account:pam_sss:[default=bad success=ok user_unknown=ignore]:\nsssd:domain:lab"


def read(*lines, node="a", uid=1000, shell="/bin/bash", service="files", **sshd):
    settings = [f"sshd:ann:{name}:{value}" for name, value in (SSHD | sshd).items()]
    account = [f"account:ann:{uid}:1000:{service}:listed:/home/ann:{shell}", "representatives:ann:ann:ann"]
    text = "\n".join(["node:1:1800000000", *account, "sudo_answer:ann", *settings, *lines, "group:1000:ann:"])
    return parse_accounts(node, f"{text}\nend\n".encode())


@pytest.mark.parametrize(
    ("lines", "options", "login"),
    [
        ([KEY, SET], PASSWORDS, "key, password"),
        ([KEY, LOCKED], {}, "key"),
        ([KEY, LOCKED], {"usepam": "no"}, "no: its password is locked, and sshd has UsePAM no"),
        ([KEY, "shadow:ann:set:0:0"], {}, "no: locked"),
        ([KEY, "shadow:ann:set:1:0"], {}, "no: locked"),
        ([KEY, "shadow:ann:set:20000:0"], {}, "no: expired on 2024-10-04"),
        ([KEY, "shadow:ann:set:30000:0"], {}, "key"),
        ([KEY, "shadow:ann:set::1"], {}, "no: its password expired too long ago"),
        ([KEY, "shadow:ann:set::1"], {"usepam": "no"}, "key"),
        ([KEY], {"shell": "/bin/false", "disableforwarding": "yes"}, "no: its shell is /bin/false"),
        ([KEY], {"shell": "/usr/sbin/nologin"}, "no: its shell is /usr/sbin/nologin, but it may still open tunnels"),
        (
            [KEY],
            {"shell": "/bin/false", "subsystem": "sftp internal-sftp"},
            "?: its shell is /bin/false, but it may still use SFTP",
        ),
        ([KEY, "no_shell:/bin/bash"], {}, "no: its shell is /bin/bash, which is missing"),
        ([KEY], {"allowgroups": "sudo"}, "no: not in sshd's AllowGroups (sudo)"),
        ([KEY], {"allowusers": "a*"}, "key"),
        ([KEY], {"uid": 0, "permitrootlogin": "no"}, "no: sshd has PermitRootLogin no"),
        ([SET], {}, "no: no key, and sshd takes no password"),
        ([NONE, "hidden:ann:unreadable"], {}, "?: its keys cannot be read"),
        ([NONE, "hidden:ann:unmounted"], {}, "?: its home is not mounted"),
        ([NONE], {"trustedusercakeys": "/etc/ssh/ca"}, "?: sshd also takes certificates"),
        ([KEY, KEY, "key_limit:ann:refused"], {}, "key"),
        ([KEY, KEY, "key_limit:ann:refused", "key_limit:ann:command"], {}, "key for a fixed command"),
        ([KEY, SET, "key_limit:ann:revocable"], PASSWORDS, "password, perhaps key"),
        # AuthenticationMethods
        ([KEY, SET], PASSWORDS | BOTH, "key and password"),
        ([KEY, NONE], PASSWORDS | BOTH, "no: sshd has AuthenticationMethods publickey,password"),
        ([KEY, SET], BOTH, "no: sshd has AuthenticationMethods publickey,password"),
        ([SET], PASSWORDS | {"authenticationmethods": "publickey"}, "no: no key, and sshd takes no password"),
        ([KEY], {"authenticationmethods": "publickey,password publickey"}, "key"),
        ([KEY], {"authenticationmethods": SECOND_FACTOR}, f"?: sshd has AuthenticationMethods {SECOND_FACTOR}"),
        # StrictModes
        ([KEY, FILE, "mode:600:1001:1000:/home/ann/keys"], {}, "no: others can write to /home/ann/keys"),
        ([KEY, GROUP_WRITABLE], {}, "no: others can write to /home/ann/keys"),
        ([KEY, GROUP_WRITABLE], {"strictmodes": "no"}, "key"),
        ([KEY, GROUP_WRITABLE, DEBIAN], {}, "key"),
        ([KEY, GROUP_WRITABLE, DEBIAN, "group:1000:staff:ann"], {}, "key"),
        (
            [KEY, GROUP_WRITABLE, DEBIAN, "account:bob:1001:1000:files:listed:/:/bin/sh"],
            {},
            "no: others can write to /home/ann/keys",
        ),
        ([KEY, GROUP_WRITABLE, "key_file:ann"], {}, "?: sshd ignores one of the files with its keys"),
        # PAM
        ([*LOCKED_TWIN, LDAP_FIRST, UNIX], {}, "?: locked, but PAM may not check that"),
        ([*LOCKED_TWIN, UNIX, LDAP_FIRST], {}, "no: locked"),
        ([KEY, "shadow:ann:set:1:0", LDAP_FIRST, UNIX], {}, "no: locked"),  # the directory does not know it
        (
            [LOCKED, "pam:auth:pam_krb5:sufficient:"],
            PASSWORDS,
            "?: a password from pam_krb5 may open this local account",
        ),
        ([LOCKED, "pam:auth:pam_krb5:sufficient:"], {}, "no: no key or password"),
        ([LOCKED, "pam:auth:pam_sss:sufficient:"], PASSWORDS, "no: no key or password"),  # Ubuntu's, without sssd
        ([KEY, "pam:account:pam_slurm_adopt:required:"], {}, "?: key, if pam_slurm_adopt permits it"),
        ([KEY, "pam:account:pam_succeed_if:sufficient:"], {}, "key"),
        ([KEY, ACCESS, "access:-:ann:ALL EXCEPT LOCAL"], {}, "no: pam_access refuses it"),
        ([KEY, ACCESS, "access:-:ann:ALL"], {"usepam": "no"}, "key"),
        ([KEY, ACCESS, "access:+:ANN:ALL", "access:-:ALL:ALL"], {}, "key"),
        ([KEY, ACCESS, "access:-:ALL EXCEPT (ann) EXCEPT ann:ALL"], {}, "no: pam_access refuses it"),
        ([KEY, ACCESS, "access:+:@staff:ALL", "access:-:ALL:ALL"], {}, "?: key, if pam_access permits it"),
        ([KEY, "pam:account:pam_unix:sufficient:", ACCESS, "access:-:ALL:ALL"], {}, "?: key, if PAM skips pam_access"),
        ([KEY, SSS, "sssd:access_provider:deny"], {"service": "sss"}, "no: sssd has access_provider deny"),
        ([KEY, SSS, "sssd:access_provider:deny"], {}, "key"),
        ([KEY, SSS, "sssd:access_provider:ad"], {"service": "sss"}, "?: key, if sss permits it"),
        ([SSS], {"service": "sss", "gssapiauthentication": "yes"}, "?: sshd also takes Kerberos tickets"),
    ],
)
def test_logins(lines, options, login):
    assert read(*lines, **options).accounts[0].format_login() == login


@pytest.mark.parametrize(
    ("keyword", "entry", "version", "is_denied"),
    [
        ("allowusers", "jane@example.org", (10, 0), True),
        ("allowusers", "jane@example.org@*", (9, 8), True),
        ("allowusers", "jane@example.org@*", (9, 9), False),
        ("allowusers", "jane?example.org", (9, 2), False),
        ("allowusers", "[j]ane*", (9, 2), True),
        ("denyusers", "jane@example.org", (9, 2), False),
        ("allowgroups", "ops@example.org", (9, 2), False),
        ("denygroups", "domain admins", (9, 2), False),
        ("denygroups", "domain users", (9, 2), True),
    ],
)
def test_sshds_lists(keyword, entry, version, is_denied):
    denial = explain_denial({keyword: [entry]}, "jane@example.org", ["domain users", "ops@example.org"], version)
    assert bool(denial) == is_denied


@pytest.mark.parametrize("line", ["account:bob", "directory:sss:asleep", "mode:rw:0:0:/", "home:ann:ann"])
def test_an_invalid_record_fails_the_node(line):
    report = read(line)
    assert report.status == "failed" and report.error and not report.accounts


def test_a_list_as_long_as_the_usual_size_limit_gets_a_note():
    accounts = [f"account:user{uid}:{uid}:100:ldap:listed:/:/bin/sh" for uid in range(2000, 2500)]
    assert "size limit" in read("directory:ldap:listed", *accounts).note
    assert not read("directory:ldap:listed", *accounts[1:]).note


@pytest.mark.parametrize(
    ("rules", "sudo"),
    [
        ([], "no"),
        (["(ALL : ALL) ALL"], "yes"),
        (["(ALL : ALL) ALL", "(ALL) NOPASSWD: ALL"], "nopasswd"),
        (["(ALL) NOPASSWD: ALL", "(ALL : ALL) ALL"], "yes"),
        (["(root) NOPASSWD: /usr/bin/rsync"], "some"),
        (["(postgres) ALL"], "some"),
    ],
)
def test_sudo(rules, sudo):
    assert read(*(f"sudo:ann:{rule}" for rule in rules)).accounts[0].sudo == sudo


def test_equal_accounts_share_a_row_with_the_latest_login():
    reports = [
        read(KEY, "login:ann:2026-01-02T12:00:00", node="a"),
        read(KEY, "login:ann:2026-Mar-4T12:00:00", node="b"),
        read(KEY, node="c", uid=1001),
    ]
    rows = group_accounts(reports)
    assert [(account.last_login, nodes) for account, nodes in rows] == [(1772625600, ["a", "b"]), (None, ["c"])]
    assert find_differing_uids(account for account, _ in rows) == ["ann"]
