"""rsync's arguments, the quoting of `--rsh`, and the remote command."""

from __future__ import annotations

import fcntl
import os
import shutil
import subprocess
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gridtui.model import Node
from gridtui.push import Direction, TransferOptions, TransferPlan, command
from gridtui.push.command import install_hint
from gridtui.settings import SshSettings
from gridtui.ssh import system

LOCKS = Path(f"/tmp/.gridtui-{os.getuid()}")
WORD = st.text(st.characters(exclude_characters="\0", exclude_categories=["Cs"]), min_size=1, max_size=20)


@pytest.mark.slow
@given(st.lists(WORD, min_size=1, max_size=5))
def test_rsync_splits_rsh_into_the_same_words(words: list[str]) -> None:
    """The rule of rsync(1), `--rsh`: blanks split, quotes keep together, a doubled quote is one."""
    found = []
    text = system.rsh(words)
    position = 0
    while position < len(text):
        assert text[position] == "'"
        word = ""
        position = position + 1
        while True:
            if text[position] == "'" and text[position + 1 : position + 2] == "'":
                word = word + "'"
                position = position + 2
            elif text[position] == "'":
                break
            else:
                word = word + text[position]
                position = position + 1
        found.append(word)
        position += 1
        assert text[position : position + 1] in ("", " ")
        position += 1
    assert found == words


def test_the_real_rsync_splits_it_so(tmp_path: Path) -> None:
    words = ["a b", "it's", '"', "''", " ", "\\", "$x", "é"]
    script = tmp_path / "show it"
    script.write_text('#!/bin/sh\nprintf "<%s>" "$@" >&2\nexit 1\n')
    script.chmod(0o700)
    done = subprocess.run(
        ["rsync", f"--rsh={system.rsh([str(script), *words])}", "x:", str(tmp_path)], capture_output=True
    )
    shown = "".join(f"<{word}>" for word in words)
    assert done.stderr.decode().startswith(f"{shown}<x>")


@pytest.mark.parametrize(("text", "rate"), [(1, 1), (2048, 2), (10_000_000, 9765)])
def test_the_rate_is_in_kibibytes_and_never_zero(text: int, rate: int) -> None:
    assert f"--bwlimit={rate}" in command.build_options(TransferPlan(("a",), "/b", options=TransferOptions(rate=text)))


def test_names_are_not_read_as_options_hosts_or_urls() -> None:
    node = Node("n", "fe80::1")
    words = command.build_argv(TransferPlan(("-x", "host:y", "rsync://z", "/abs"), "-dest"), node, ["ssh"])
    assert words[words.index("--") + 1 :] == ["./-x", "./host:y", "./rsync://z", "/abs", "[fe80::1]:./-dest"]
    pulled = command.build_argv(TransferPlan(("-x", "/y"), "a:b", Direction.PULL), node, ["ssh"])
    assert pulled[pulled.index("--") + 1 :] == ["[fe80::1]:./-x", ":/y", "./a:b/n/"]


@pytest.mark.parametrize(
    ("node", "folder"), [("web1", "./out/web1"), ("..", "./out/_.."), ("a/../b", "./out/a∕..∕b"), ("-n", "./out/-n")]
)
def test_a_node_name_cannot_escape_the_destination(node: str, folder: str) -> None:
    assert command.pull_directory(TransferPlan(("x",), "out", Direction.PULL), node) == folder


def test_the_smaller_rate_counts() -> None:
    plan = TransferPlan(("a",), "/b", options=TransferOptions(rate=1 << 20))
    assert command.build_argv(plan, Node("n", "h"), ["ssh"], 1 << 30).count("--bwlimit=1024") == 1
    assert "--bwlimit=512" in command.build_argv(plan, Node("n", "h"), ["ssh"], 1 << 19)


def test_a_dry_run_takes_no_lock() -> None:
    assert command.lock_name("/b") in command.build_remote_command(TransferPlan(("a",), "/b/"))
    dry_run = TransferPlan(("a",), "/b", options=TransferOptions(dry_run=True))
    assert command.lock_name("/b") not in command.build_remote_command(dry_run)
    assert command.lock_name("~/b") == command.lock_name("./b/")


@pytest.mark.needs("rsync")
@pytest.mark.parametrize("shell", ["sh", "bash", "busybox sh"])
def test_the_text_for_the_node_runs_in_any_shell(shell: str, tmp_path: Path) -> None:
    text = command.build_remote_command(TransferPlan(("a",), str(tmp_path))) + " --version"
    done = subprocess.run([*shell.split(), "-c", text], capture_output=True, text=True)
    assert done.returncode == 0, done
    assert done.stdout.startswith("rsync ")
    assert not (LOCKS / command.lock_name(str(tmp_path))).exists()


@pytest.mark.skipif(os.geteuid() != 0, reason="another user's folder needs root")
def test_another_users_lock_directory_is_ignored(tmp_path: Path) -> None:
    name = f"{tmp_path.parent.name}-{tmp_path.name}"
    (tmp_path / "id").write_text(f"#!/bin/sh\necho {name}\n")
    (tmp_path / "id").chmod(0o755)
    folder = Path(f"/tmp/.gridtui-{name}")
    folder.mkdir()
    try:
        os.chown(folder, 65534, 65534)
        with open(folder / command.lock_name(str(tmp_path)), "w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            text = command.build_remote_command(TransferPlan(("a",), str(tmp_path))) + " --version"
            env = {"PATH": f"{tmp_path}:{os.environ['PATH']}"}
            assert subprocess.run(["sh", "-c", text], capture_output=True, env=env).returncode == 0
            os.chown(folder, 0, 0)
            held = subprocess.run(["sh", "-c", text], capture_output=True, env=env)
            assert (held.returncode, held.stderr.split()[-1:]) == (75, [command.BUSY.encode()])
    finally:
        shutil.rmtree(folder)


def test_rsync_and_locale_variables_are_removed() -> None:
    given = {
        "RSYNC_RSH": "x",
        "RSYNC_PARTIAL_DIR": "y",
        "LANG": "de_DE",
        "LC_TIME": "z",
        "PATH": "p",
        "SSH_AUTH_SOCK": "s",
    }
    assert command.build_environment(given) == {"PATH": "p", "SSH_AUTH_SOCK": "s", "LC_ALL": "C.UTF-8"}


def test_install_hints() -> None:
    assert "apt-get install rsync" in install_hint("debian")
    assert command.get_install_script('"Fedora"') == "dnf install -y rsync"
    assert command.get_install_script("unknown") == ""
    assert "apk add rsync" in install_hint('"alpine"')
    assert install_hint("frobnix") == "install the package rsync (frobnix)"
    assert install_hint("\x1b[31m") == install_hint("") == "install the package rsync"


@pytest.mark.needs("ssh")
@pytest.mark.parametrize(
    ("settings", "node", "words"),
    [
        (SshSettings(config="none"), Node("n", "h"), ["-F", "none"]),
        (SshSettings(known_hosts="/a b/k%h"), Node("n", "h"), ["-o", 'UserKnownHostsFile="/a b/k%%h"']),
        (
            SshSettings(host_keys="accept-new", config="none"),
            Node("n", "h"),
            ["-o", "StrictHostKeyChecking=accept-new"],
        ),
        (
            SshSettings(host_keys="accept-new", config="none"),
            Node("n", "h", ssh_options={"stricthostkeychecking": "yes"}),
            ["-o", "StrictHostKeyChecking=yes"],
        ),
        (
            SshSettings(config="none"),
            Node("n", "h", ssh_options={"stricthostkeychecking": "no"}),
            ["-o", "StrictHostKeyChecking=yes"],
        ),
        (SshSettings(config="none"), Node("n", "h", port=7, user="u"), ["-p", "7", "-l", "u"]),
        (SshSettings(config="none"), Node("n", "h", ssh_options={"proxyjump": "j"}), ["-o", "proxyjump=j"]),
        (SshSettings(config="none"), Node("n", "h", identity="/i d"), ["-o", 'identityfile="/i d"']),
    ],
)
def test_ssh_gets_the_same_options_as_the_pool(settings: SshSettings, node: Node, words: list[str]) -> None:
    found = system.base_argv(node, settings)
    assert any(found[start : start + len(words)] == words for start in range(len(found)))
    assert found.index(f"StrictHostKeyChecking={'accept-new' if 'accept-new' in words[-1] else 'yes'}") < len(found)


def test_an_option_cannot_smuggle_in_another() -> None:
    node = Node("n", "h", ssh_options={"user": "x\nProxyCommand evil", "host": "*", "match": "all"})
    assert not [
        word
        for word in system.base_argv(node, SshSettings(config="none"))
        if "evil" in word or word.startswith(("host=", "match="))
    ]


@pytest.mark.needs("ssh")
def test_ssh_accepts_all_arguments(tmp_path: Path) -> None:
    node = Node(
        "n",
        "h.example",
        port=7,
        user="u",
        identity=str(tmp_path / 'i "d" %h'),
        ssh_options={"proxycommand": "nc %h 'a b'"},
    )
    words = system.base_argv(node, SshSettings(config="none", known_hosts=str(tmp_path / "k h")), tmp_path / "c %h")
    messages = subprocess.run(
        [*words, "-G", "h.example"], capture_output=True, text=True, check=True
    ).stdout.splitlines()
    assert f"controlpath {tmp_path}/c %h" in messages
    assert f"userknownhostsfile {tmp_path}/k h" in messages
    assert "proxycommand nc %h 'a b'" in messages
    assert "stricthostkeychecking true" in messages
