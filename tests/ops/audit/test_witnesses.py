"""`gridtui audit` with real SSH servers as witnesses."""

import signal
import time
from base64 import b64decode

import pytest

from ...program import Program
from ...ssh.openssh import Agent, Sshd, keygen, public
from .forgery import rewrite_log, sign

WITNESS = ".local/state/gridtui/witness"

pytestmark = [pytest.mark.slow, pytest.mark.timeout(180)]


@pytest.fixture
def grid(tmp_path):
    key = keygen(tmp_path / "key")
    with Program(tmp_path) as program, Sshd(tmp_path / "a", identity=key) as a, Sshd(tmp_path / "b", identity=key) as b:
        program.env["GRIDTUI_INVENTORY"] = str(
            program.inventory(
                f"{a.inventory_line('a')}\n{b.inventory_line('b').strip()} gridtui_slots=1\n", "hosts.ini"
            )
        )
        yield program, a, b


def verify(program, status, *options):
    done = program.run("audit", "verify", "--json", *options)
    assert done.status == status, done
    return done.json


def test_changes_are_listed_without_output_or_secrets(grid):
    program, _, b = grid
    program.run("exec", "--", "API_TOKEN=hunter2 printf 'out%s' put")
    program.run("push", "hosts.ini", "copy", "-w", "a")
    program.run("push", "hosts.ini", "copy", "--dry-run")
    program.run("job", "submit", "--wait", "--where", "b", "--env", "X=hunter2", "--", "exit 3")
    b.stop()
    program.run("exec", "--", "false")
    killed = program.start("exec", "-w", "a", "--", "touch began; sleep 20")
    while b"began" not in (text := next(program.state.glob("gridtui/audit/*.log")).read_bytes()):
        time.sleep(0.05)
    killed.send(signal.SIGKILL)
    assert b"hunter2" not in text and b"output" not in text

    def listed(*options):
        return [
            (one["kind"], one["what"], one["results"])
            for one in program.run("audit", "--json", *options).json["changes"]
            if "running" not in one["results"]  # a job that is seen before its end has an entry for its start too
        ]

    changes = listed()
    assert changes == [
        ("exec", "API_TOKEN=*** printf 'out%s' put", {"ok": ["a", "b"]}),
        ("push", "hosts.ini → copy", {"ok": ["a"]}),
        ("job", "1: exit 3", {"failed": ["b"]}),
        ("exec", "false", {"failed": ["a"], "unreachable": ["b"]}),
        ("exec", "touch began; sleep 20", {"started": ["a"]}),
    ]
    assert listed("--failed", "-w", "a") == [changes[3]]
    assert listed("--kind", "push", "--since", "1h") == [changes[1]]
    assert listed("--limit", "1") == changes[4:]
    assert listed("--user", "nobody-else") == []
    assert program.run("audit", "export").stdout.splitlines()[-1].split("\t")[1] != "-"


def test_witnesses_reveal_truncation_deletion_and_rewriting(grid):
    program, a, b = grid
    for word in ("one", "two", "three"):
        program.run("exec", "--", f"echo {word}")
    (path,) = program.state.glob("gridtui/audit/*.log")
    original = path.read_bytes()
    (log,) = verify(program, 0)["logs"]
    assert (log["entries"], log["signed"], log["witnessed"], log["witnesses"]) == (6, 6, 6, ["a", "b"])

    def problems():
        verify(program, 0, "--offline")
        return [(one["kind"], one["entry"]) for one in verify(program, 1)["logs"][0]["problems"]]

    b.stop()
    assert list(verify(program, 4)["unreachable"]) == ["b"]
    path.write_bytes(b"".join(original.splitlines(keepends=True)[:4]))
    assert problems() == [("truncated", 5)]
    path.unlink()
    assert problems() == [("truncated", 1)]
    path.write_bytes(original)
    rewrite_log(path, a.identity, "echo two", "echo 2")
    program.run("exec", "--", "echo later entries hide nothing")
    assert problems() == [("rewritten", 3)]


def test_a_node_cannot_frame_a_user(grid, tmp_path):
    program, _, b = grid
    program.run("exec", "--", "true")
    statement = f"{verify(program, 0)['logs'][0]['log']} 2 {'0' * 64}"
    signature = sign(keygen(tmp_path / "own"), f"{statement}\n")
    with (b.home / WITNESS).open("a") as file:
        file.write(f"\x1b[2J\n{statement} {signature}\n{statement} AAAA\n")
    report = verify(program, 1)
    assert (report["false_witnesses"], report["logs"][0]["problems"]) == (["b"], [])


def test_witnesses_and_signatures_can_be_turned_off(grid):
    program, a, _ = grid
    program.env["GRIDTUI_CONFIG"] = str(program.settings('[audit]\nwitness = false\nkey = "none"\n'))
    program.run("exec", "--", "true")
    done = program.run("audit", "verify")
    assert done.status == 0 and "the entries after 0 are not signed" in done.stderr
    assert not (a.home / WITNESS).exists()


def test_an_unwritable_log_is_reported_and_stops_nothing(grid):
    program = grid[0]
    (program.state / "gridtui").mkdir()
    (program.state / "gridtui/audit").touch()
    done = program.run("exec", "--", "true")
    assert done.status == 0 and done.stderr.count("change missing from the audit log") == 1


def test_a_push_is_signed_and_witnessed_without_further_logins(grid, tmp_path):
    program, *servers = grid
    program.env["PYTHONPROFILEIMPORTTIME"] = "1"
    done = program.run("push", str(tmp_path / "key.pub"), str(tmp_path / "copy"))
    assert done.status == 0 and " asyncssh\n" not in done.stderr
    del program.env["PYTHONPROFILEIMPORTTIME"]
    signature = program.run("audit", "export").stdout.splitlines()[-1].split("\t")[1]
    assert b64decode(public(servers[0].identity).split()[1]) in b64decode(signature)
    assert all(signature in (server.home / WITNESS).read_text() for server in servers)


@pytest.mark.parametrize("change", ["exec", "push"])
@pytest.mark.parametrize("prompting", ["other", "login"])
def test_signing_uses_the_login_key_and_opens_no_dialog(grid, tmp_path, monkeypatch, prompting, change):
    program, a, _ = grid
    askpass = tmp_path / "askpass"
    askpass.write_text(f"#!/bin/sh\necho >>{tmp_path}/dialogs\n")
    askpass.chmod(0o700)
    (tmp_path / "dialogs").touch()
    for name, value in (("SSH_ASKPASS", str(askpass)), ("SSH_ASKPASS_REQUIRE", "force"), ("DISPLAY", ":0")):
        monkeypatch.setenv(name, value)
    with Agent(tmp_path) as agent:
        for name, key in (("other", keygen(tmp_path / "other")), ("login", a.identity)):
            agent.add(*["-c"] * (name == prompting), key)
        a.identity.unlink()
        program.env["SSH_AUTH_SOCK"] = str(agent.socket)
        words = ("true",) if change == "exec" else (str(askpass), str(tmp_path / "copy"))
        assert program.run(change, "-w", "a", "--", *words).status == 0
        dialogs = len((tmp_path / "dialogs").read_text())
        signature = program.run("audit", "export").stdout.splitlines()[-1].split("\t")[1]
    if prompting == "login":
        assert (dialogs, signature) == (1 + (change == "push"), "-")  # only logins asked
    else:
        assert dialogs == 0 and b64decode(public(a.identity).split()[1]) in b64decode(signature)
