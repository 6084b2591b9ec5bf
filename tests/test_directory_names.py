"""Names from a directory, such as `jane doe`, in the output of other programs. tests/lab/test_directory.py has more."""

import pytest

from gridtui.monitor.probes import gpus, users
from gridtui.push.sshd_config import Account, OwnLogin


@pytest.mark.parametrize(
    ("line", "names"),
    [
        ("jane doe pts/0        2027-01-02 02:40 (198.18.66.1)", ["jane doe"]),
        ("Jane van Doe pts/0        2027-01-02 02:40 (198.18.66.1)", ["Jane van Doe"]),
        ("jane doe sshd pts/0   Dec 25 00:54 (198.18.0.1)", ["jane doe"]),
        ("a b      sshd pts/0   Dec 25 00:54 (198.18.0.1)", ["a b"]),
        ("jane doe sshd         Dec 25 00:54 (198.18.0.1)", []),
    ],
)
def test_who(line, names):
    assert [session.user for session in users.parse(f"utmp yes\n{line}\n".encode(), b"", b"")] == names


@pytest.mark.parametrize("name", ["jane doe", "student 12", "a" * 32])
def test_the_owner_of_a_gpu_process(name):
    line = f"   4410 {name:32}      55 python  3 train.py"  # ps -o pid=,user:32=,etimes=,args=
    assert gpus._PS_LINE.findall(line.encode()) == [(b"4410", name.encode(), b"55", b"python  3 train.py")]


@pytest.mark.parametrize(
    ("text", "is_refused"),
    [
        ('AllowGroups "domain users"', False),
        ("AllowGroups domain\\ users", False),
        ('AllowGroups "domain admins"', True),
        ("AllowGroups domain users", True),
        ("AllowGroups ops@example.org", False),
        ('DenyGroups "domain guests"', False),
        ('AllowUsers "jane doe@10.*"', False),
        ('Match Group "domain users"\nPubkeyAuthentication no', True),
    ],
)
def test_a_pushed_sshd_config(text, is_refused):
    login = OwnLogin(Account("jane doe", "30000", "/home/jane"), ["domain users", "ops@example.org"], "22", "")
    assert bool(login.explain_lockout("", text)) == is_refused
