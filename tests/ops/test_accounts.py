"""Who can log in, by the rules of sshd_config(5), shadow(5) and sudoers(5)."""

import pytest

from gridtui.ops.accounts import find_differing_uids, group_accounts, parse_accounts

KEY = "key 256 SHA256:abc ann@laptop (ED25519)"
SSHD = {"passwordauthentication": "no", "usepam": "yes", "strictmodes": "yes"}


def read(*lines, node="a", uid=1000, shell="/bin/bash", logins="", **sshd):
    settings = [f"sshd {name} {value}" for name, value in (SSHD | sshd).items()]
    text = "\n".join(["node 1 1800000000 ", logins, f"account ann {uid} {shell}", "groups ann", *settings, *lines])
    return parse_accounts(node, f"{text}\nend\n".encode())


@pytest.mark.parametrize(
    ("lines", "options", "login"),
    [
        ([KEY, "shadow set "], {"passwordauthentication": "yes"}, "key, password"),
        ([KEY, "shadow locked "], {}, "key"),
        ([KEY, "shadow locked "], {"usepam": "no"}, "no: its password is locked, and sshd has UsePAM no"),
        ([KEY, "shadow set 0"], {}, "no: locked"),
        ([KEY, "shadow set 1"], {}, "no: locked"),
        ([KEY, "shadow set 20000"], {}, "no: expired on 2024-10-04"),
        ([KEY, "shadow set 30000"], {}, "key"),
        ([KEY, "shadow set ", "inactive"], {}, "no: its password expired too long ago"),
        ([KEY, "shadow set ", "inactive"], {"usepam": "no"}, "key"),
        ([KEY], {"shell": "/usr/sbin/nologin"}, "no: its shell is /usr/sbin/nologin"),
        ([KEY, "no_shell"], {}, "no: its shell is /bin/bash, which is missing"),
        ([KEY], {"allowgroups": "sudo"}, "no: not in sshd's AllowGroups (sudo)"),
        ([KEY], {"allowusers": "a*"}, "key"),
        ([KEY], {"uid": 0, "permitrootlogin": "no"}, "no: sshd has PermitRootLogin no"),
        ([KEY, "unsafe /home/ann"], {}, "no: others can write to /home/ann"),
        (["shadow set "], {}, "no: no key, and sshd takes no password"),
        (["shadow none ", "hidden"], {}, "?: its keys cannot be read"),
        (["shadow none "], {"trustedusercakeys": "/etc/ssh/ca"}, "?: sshd also takes certificates"),
    ],
)
def test_logins(lines, options, login):
    assert read(*lines, **options).accounts[0].format_login() == login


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
    assert read(*(f"sudo {rule}" for rule in rules)).accounts[0].sudo == sudo


def test_equal_accounts_share_a_row_with_the_latest_login():
    reports = [
        read(KEY, node="a", logins="login ann 2026-01-02T12:00:00"),
        read(KEY, node="b", logins="login ann 2026-Mar-4T12:00:00"),
        read(KEY, node="c", uid=1001),
    ]
    rows = group_accounts(reports)
    assert [(account.last_login, nodes) for account, nodes in rows] == [(1772625600, ["a", "b"]), (None, ["c"])]
    assert find_differing_uids(account for account, _ in rows) == ["ann"]
