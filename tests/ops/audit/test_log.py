"""The audit log without nodes: its format, signatures, and every kind of tampering that needs no witness."""

import json
import random
import re
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from gridtui.errors import SettingsError, UsageError
from gridtui.inventory import fold
from gridtui.model import Node
from gridtui.ops.audit import AuditRecord, log, read_records
from gridtui.ops.audit.masking import mask_secrets
from gridtui.ops.audit.signer import SshSigner
from gridtui.ops.audit.verification import AllowedSigners, check_log, import_log
from gridtui.ops.audit.witnesses import choose_witnesses
from gridtui.settings import AuditSettings

from ...ssh.openssh import Agent, keygen, public
from .forgery import rewrite_log


@pytest.fixture
def key(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    monkeypatch.delenv("SSH_AUTH_SOCK", raising=False)
    return keygen(tmp_path / "key")


def fill(key, count=4):
    for number in range(1, count + 1):
        log.append([AuditRecord("exec", f"echo {number}", {"ok": ["a"]})], SshSigner(str(key)).sign)
    return log.own_path().read_bytes().splitlines(keepends=True)


def check(key, lines):
    return check_log(log.own_path().stem, lines, AllowedSigners(AuditSettings(), SshSigner(str(key))), own=True)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("DB_PASSWORD=a1 ./run", "DB_PASSWORD=*** ./run"),
        ("login --password 'a b' -v", "login --password *** -v"),
        ("x --api-key=a1 --token a2", "x --api-key=*** --token ***"),
        (
            "curl -H 'Authorization: Bearer a1' https://ann:a2@host/x",
            "curl -H 'Authorization: Bearer ***' https://ann:***@host/x",
        ),
        ("""echo '{"secret": "a1"}'""", """echo '{"secret": ***}'"""),
        ("sshpass -p a1 ssh host", "sshpass -p *** ssh host"),
        ("grep root /etc/passwd | wc -l", "grep root /etc/passwd | wc -l"),
        ("a\n\x1b[2Jb", "a··[2Jb"),
    ],
)
def test_secrets_are_masked(text, expected):
    assert mask_secrets(text) == expected


@pytest.mark.parametrize(
    "masked",
    [
        "sudo /usr/bin/mysql -u root -p*** -P 3306 shop",
        "mysqldump -p shop | gzip; mkdir -p /srv",
        "curl -sSu ann:*** https://host/x",
        "curl --user 'ann:***' -u bob https://host:8443/x",
        "sh -c 'redis-cli -a *** ping'; ls -a /",
        "docker login -u ann -p *** && docker run -p 80:80 web",
        "smbclient -U ann%*** //host/share",
        "ipmitool -p 623 -U admin -P *** power on",
        "ldapsearch -x -w *** -b dc=x",
        "echo *** | sudo chpasswd",
        "echo *** | sudo -S reboot",
        "MYSQL_PWD=*** DB_PASS=*** PWD=/srv run",
        """psql -c "ALTER USER ann PASSWORD '***'" """,
        "htpasswd -b /etc/users ann ***",
        "openssl pkcs12 -passin pass:***",
        "keytool -storepass *** -list",
        "nmcli dev wifi connect lab password ***",
        "sshpass -p *** ssh -p 22 host",
        "ssh -p 22 host tar -pxf a.tar; passwd -S ann",
    ],
)
@pytest.mark.parametrize("secret", ["s3cr@t", "s:3!"])
def test_password_forms_of_programs(masked, secret):
    assert mask_secrets(masked.replace("***", secret)) == mask_secrets(masked) == masked


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["ed25519", "rsa", "ecdsa"])
def test_the_manuals_commands_verify_an_entry(key, tmp_path, kind):
    key = keygen(tmp_path / kind, kind)
    assert check(key, fill(key)).signed == 4
    (tmp_path / "allowed_signers").write_text(f"ann@laptop {public(key)}\n")
    (script,) = re.findall(
        r"```sh\n(line=.*?)```", Path(__file__).parents[3].joinpath("docs/reference/trust.md").read_text(), re.S
    )
    env = {"LOG": str(log.own_path()), "N": "3", "PATH": "/usr/bin:/bin"}
    done = subprocess.run(["sh", "-ec", script], env=env, cwd=tmp_path, capture_output=True, text=True, check=True)
    assert done.stdout.startswith('Good "gridtui-audit" signature for ann@laptop')


def test_an_encrypted_key_signs_only_through_the_agent(key, tmp_path, monkeypatch):
    assert SshSigner(str(keygen(tmp_path / "locked", passphrase="sesame"))).sign(b"x") == ""
    with Agent(tmp_path) as agent:
        agent.add(key)
        expected = public(key).split()[:2]
        key.unlink()
        monkeypatch.setenv("SSH_AUTH_SOCK", str(agent.socket))
        signer = SshSigner("")
        assert signer.sign(b"x") == ""  # the agent might ask before it signs
        signer.login_keys = {" ".join(expected): True}
        assert log.append([AuditRecord("exec", "true")], signer.sign).signature != "-"
        assert [one.split() for one in SshSigner("").public_keys()] == [expected]
        assert SshSigner("none").sign(b"x") == ""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("tamper", "kind", "entry"),
    [
        (lambda lines: [line.replace(b"echo 2", b"echo 9") for line in lines], "altered", 2),
        (lambda lines: [line.replace(b"echo 4", b"echo 9") for line in lines], "altered", 4),
        (
            lambda lines: [lines[0], lines[1].replace(b"echo 2", b"x").split(b"\t")[0] + b"\t-\n", *lines[2:]],
            "altered",
            2,
        ),
        (lambda lines: lines[:1] + lines[2:], "altered", 2),
        (lambda lines: lines[1:], "altered", 1),
        (lambda lines: [lines[0], lines[2], lines[1], lines[3]], "altered", 2),
        (lambda lines: [*lines[:2], b"[" * 100_000 + b"\n", *lines[2:]], "damaged", 3),
    ],
)
def test_tampering_is_located(key, tamper, kind, entry):
    assert [(one.kind, one.entry) for one in check(key, tamper(fill(key))).problems] == [(kind, entry)]


@pytest.mark.slow
def test_no_changed_byte_of_an_entry_goes_unnoticed(key):
    lines = fill(key)
    generator = random.Random(20)
    signers = AllowedSigners(AuditSettings(), SshSigner(str(key)))
    for _ in range(500):
        at = generator.randrange(4)
        line = bytearray(lines[at])
        line[position := generator.randrange(len(line) - 4)] ^= 1 << generator.randrange(8)
        report = check_log(log.own_path().stem, [*lines[:at], bytes(line), *lines[at + 1 :]], signers, own=True)
        if position < lines[at].index(b"\t"):  # a signature has bytes without meaning
            assert report.problems[0].entry == at + 1


def test_a_log_that_is_signed_again_with_another_key_is_untrusted(key, tmp_path):
    fill(key)
    rewrite_log(log.own_path(), keygen(tmp_path / "other"), "echo 2", "echo 9")
    assert [(one.kind, one.entry) for one in check(key, log.read_lines(log.own_path())).problems] == [("untrusted", 1)]


def test_concurrent_writers_and_an_interrupted_one_keep_the_chain(key):
    fill(key, 1)
    with log.own_path().open("ab") as file:
        file.write(b'{"schema":1,"lo')
    big = AuditRecord("push", "x", {"ok": [f"node{number}" for number in range(5000)]})
    with ThreadPoolExecutor(4) as threads:
        list(threads.map(lambda _: log.append([big, big]), range(10)))
    report = check(key, log.read_lines(log.own_path()))
    assert (report.entries, report.problems) == (21, [])
    assert log.own_path().stat().st_mode & 0o777 == 0o600


def test_logs_of_other_users_are_verified_and_merged(key, tmp_path, monkeypatch):
    with monkeypatch.context() as bob:
        bob.setenv("XDG_STATE_HOME", str(tmp_path / "bob"))
        bob.setenv("LOGNAME", "bob")
        lines = fill(key)
        user = log.own_user()
        log.append([AuditRecord("exec", "unsigned")])
        exported = log.own_path().read_bytes()
        rewrite_log(log.own_path(), key, "echo 2", "echo 9")
        rewritten = log.own_path().read_bytes()
    time.sleep(0.002)
    own = b"".join(fill(key, 1))

    def problems(data):
        return [(one.kind, one.entry) for one in import_log(data, AuditSettings(), SshSigner(str(key))).problems]

    assert problems(exported) == [("untrusted", 1)]
    assert len(read_records()) == 1
    (tmp_path / "gridtui").mkdir()
    (tmp_path / "gridtui/allowed_signers").write_text(f"# friends\nbob@* {public(key)}\n")
    assert (
        problems(b"".join(lines[:2]))
        == problems(b"\xef\xbb\xbf" + exported.replace(b"\n", b"\r\n"))
        == problems(lines[0])
        == []
    )
    assert problems(rewritten) == [("rewritten", 2)]
    assert [(one.user == user, one.what) for one in read_records()] == [
        *((True, f"echo {n}") for n in range(1, 5)),
        (False, "echo 1"),
    ]
    for data in (b"", b"text\n", own, json.dumps({**json.loads(lines[0].split(b"\t")[0]), "log": "../x"}).encode()):
        with pytest.raises(UsageError):
            problems(data)
    (tmp_path / "gridtui/allowed_signers").write_text("bob ssh-ed25519 ???\n")
    with pytest.raises(SettingsError, match="allowed_signers"):
        problems(exported)


def test_witnesses_belong_to_different_owners():
    nodes = [Node(f"n{number}", "x", labels={"owner": owner}) for number, owner in enumerate("aaaaaaaabc")]
    assert sorted(one.owner for one in choose_witnesses([*nodes, Node("here", "x", local=True)])) == ["a", "b", "c"]
    assert len(choose_witnesses(nodes[:8])) == 3


def test_node_names_of_a_foreign_log_can_be_folded():
    assert fold(["a[", "@z", "n1", "x y", "n2"]) == "n[1-2],a[,@z,x y"
