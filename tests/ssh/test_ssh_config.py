"""Compare cached and shared results with `ssh -G` on generated files."""

from __future__ import annotations

import shutil
import subprocess
import tempfile
from pathlib import Path
from typing import Any

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from gridtui.errors import ResolveError
from gridtui.model import Node
from gridtui.settings import SshSettings
from gridtui.ssh import config as ssh_config
from gridtui.ssh.config.query import query_options

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("ssh_user")]

HOSTS = ["a", "b", "ab", "A", "a.x", "c2", "10.0.0.1"]
PATTERNS = st.lists(
    st.sampled_from(
        [*HOSTS, "*", "a*", "?", "!a", "!b*", "*.x", "a,b", '"a"', '"b c"', "#a", "a#b", "c\\2", "[ab]", "10.0.0.?"]
    ),
    min_size=1,
    max_size=3,
).map(" ".join)
LINES = st.sampled_from(
    """Port 1|Port=2|port = 3 # why|Port 60001|User u|User "v w"|User CORP\\alice|User %u|User x#y
    HostName x|HostName y%h|HostName %h.%h.z|HostName UP|HostName "q" # no|HostName ::1
    HostName a.example|ConnectTimeout 10s|ConnectTimeout 1m|ConnectTimeout none|ConnectTimeout 5 # five
    ProxyCommand none|ProxyCommand nc %h %p # x|ProxyJump none|ProxyJump me@j:23,k|ProxyJump j%h
    IdentityFile ~/.ssh/id_%h|IdentityFile "/a b/c"|IdentityFile none|IdentitiesOnly yes
    UserKnownHostsFile /k/%h /l|UserKnownHostsFile /k/%n|UserKnownHostsFile none
    UserKnownHostsFile "/a b"|HostKeyAlgorithms +ssh-rsa|HostKeyAlgorithms ssh-ed25519
    Ciphers ^aes128-ctr|KexAlgorithms -ecdh*|HostKeyAlias al|HostKeyAlias %h|ServerAliveInterval 1h
    RekeyLimit 1G 1h|AddressFamily inet6|Compression yes|StrictHostKeyChecking no
    StrictHostKeyChecking accept-new|CertificateFile ~/c_%r|IdentityAgent ~/agent|IdentityAgent none
    HashKnownHosts yes|ControlPath ~/cm-%C|SendEnv LANG LC_*|GlobalKnownHostsFile /g
    CanonicalizeHostname no|BindAddress 127.0.0.1|Tunnel no|Include {folder}/one|Include "{folder}/one"
    Include {folder}/d/*|Include {folder}/missing""".replace("\n", "|").split("|")
).map(str.strip)
HEADS = st.one_of(
    PATTERNS.map("Host {}".format),
    PATTERNS.map("Host={}".format),
    st.sampled_from(
        [
            "Match all",
            "Match host a*,!ab",
            "Match originalhost b user u",
            'Match exec "test %n = a"',
            "Match final host *.z",
            "Match !host b",
        ]
    ),
)
BLOCKS = st.tuples(st.one_of(st.just(""), HEADS), st.lists(LINES, max_size=4)).map(
    lambda block: "\n  ".join([block[0], *block[1]])
)
FILES = st.lists(BLOCKS, max_size=5).map(lambda blocks: "\n".join([*blocks, ""]))


def theirs(file: Path, node: Node) -> dict[str, tuple[str, ...]] | None:
    """`ssh -G`, or None where it refuses the file."""
    words = ["ssh", "-G", "-T", "-F", str(file)]
    words += ["-p", str(node.port)] if node.port else []
    words += ["-l", node.user] if node.user else []
    done = subprocess.run([*words, "--", node.address], capture_output=True, text=True, check=False)
    found: dict[str, tuple[str, ...]] = {}
    for line in done.stdout.splitlines():
        key, _, value = line.partition(" ")
        found[key.lower()] = (*found.get(key.lower(), ()), value)
    return found if not done.returncode else None


@pytest.mark.timeout(300)
@settings(max_examples=300, deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(
    FILES,
    FILES,
    FILES,
    st.lists(st.sampled_from(HOSTS), min_size=2, max_size=4),
    st.sampled_from([None, 7]),
    st.sampled_from([None, "me"]),
)
def test_options_match_openssh(
    tmp_path: Path, main: str, one: str, two: str, hosts: list[str], port: int | None, user: str | None
) -> None:
    folder = Path(tempfile.mkdtemp(dir=tmp_path))
    (folder / "d").mkdir()
    file = folder / "main"
    for path, text in (
        (file, main),
        (folder / "one", one),
        (folder / "d" / "two", two),
        (folder / "d" / ".two.swp", "\0"),
    ):
        path.write_text(text.replace("{folder}", str(folder)))
    defaults = theirs(Path("none"), Node("d", "d")) or {}
    for at, host in enumerate(hosts):
        node = Node(f"n{at}", host, port=port, user=user)
        expected = theirs(file, node)
        try:
            found = ssh_config.options(node, SshSettings(config=str(file)))
        except ResolveError:
            assert expected is None
            continue
        if expected is None:
            continue  # an invalid line for another host does not invalidate a cached result
        for keyword in (expected.keys() | found.keys()) - {"host", "controlpath"}:
            assert found.get(keyword, defaults.get(keyword)) == expected.get(keyword), (host, keyword)


def test_encrypted_values_are_not_in_arguments_or_cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    config = tmp_path / "config"
    config.write_text("Host h1dden\n  ConnectTimeout 7\nHost *\n  Compression yes\n  User other\n")
    seen: list[list[str]] = []
    start = subprocess.Popen

    def noted(words: list[str], **more: Any) -> Any:
        seen.append(words)
        return start(words, **more)

    monkeypatch.setattr(subprocess, "Popen", noted)
    for host_specific in ("", "Match all\n"):
        config.write_text(config.read_text() + host_specific)
        encrypted = frozenset(["address", "user", "port", "identity"])
        node = Node("a", "h1dden", port=2277, user="al1ce", identity="/k3y", encrypted=encrypted)
        found = ssh_config.run_query(ssh_config.build_query(node, SshSettings(config=str(config)), fresh=True))
        assert (found["hostname"], found["user"], found["port"]) == (("h1dden",), ("al1ce",), ("2277",))
        assert (found["connecttimeout"], found["compression"], found["identityfile"]) == (("7",), ("yes",), ("/k3y",))
    kept = "".join(file.read_text() for file in (tmp_path / "state").rglob("*") if file.is_file())
    assert seen
    assert not any(secret in f"{seen}{kept}" for secret in ("h1dden", "al1ce", "2277", "k3y"))


def test_end_of_match_block_is_part_of_the_cache_key(tmp_path):
    for name, between, port in (("outside", "Host *\n", "1"), ("inside", "", "22")):
        (tmp_path / name).write_text(f"Match host other\n  Compression yes\n{between}  Port 1\n")
        assert ssh_config.options(Node("a", "a"), SshSettings(config=str(tmp_path / name)))["port"] == (port,)


def test_a_python_without_memfd_create(tmp_path, monkeypatch):
    monkeypatch.delattr("os.memfd_create", raising=False)
    (tmp_path / "config").write_text("Match all\n  Port 7\n")
    assert ssh_config.options(Node("a", "a"), SshSettings(config=str(tmp_path / "config")))["port"] == ("7",)


def test_keywords_in_any_case_and_missing_ones(tmp_path, monkeypatch):
    fake = tmp_path / "ssh"
    real = shutil.which("ssh")
    expected = query_options("a", ["-F", "none", "-l", "Alice"])
    fake.touch(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=":")
    fake.write_text(f"#!/bin/sh\n{real} \"$@\" | awk '{{ $1 = toupper($1); print }}'")
    assert query_options("a", ["-F", "none", "-l", "Alice"]) == expected
    fake.write_text(f'#!/bin/sh\n{real} "$@" | grep -v ^port')
    with pytest.raises(ResolveError, match="`ssh -G` did not print port"):
        query_options("a", ["-F", "none"])
