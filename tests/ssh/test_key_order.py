"""A server sees the same keys from us as from ssh, in the same order. Tested with a real sshd, agent and ssh."""

from __future__ import annotations

import random
import re
import shutil
import subprocess
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import cache
from itertools import count
from pathlib import Path

import pytest

from gridtui.errors import LoginError
from gridtui.model import Node
from gridtui.settings import SshSettings
from gridtui.ssh import Pool, keys

from .fixtures import MakeSshd
from .openssh import Agent, Sshd, certify, keygen, public

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("ssh_user")]

KINDS = {"a": "ed25519", "b": "ed25519", "c": "ed25519", "d": "ecdsa", "r": "rsa", "s": "rsa"}
_TEST = re.compile(r"publickey test pkalg (\S+) pkblob \S+ (\S+)")


@dataclass
class Case:
    """Keys by their letter; `+` marks the certificate of one."""

    agent: str = ""
    files: str = ""
    beside: str = ""
    """Keys whose certificate lies beside the file."""
    listed: str = ""
    """Keys whose certificate is a CertificateFile."""
    options: list[str] = field(default_factory=list)
    server: list[str] = field(default_factory=list)
    good: str = ""
    """Authorized keys."""


@pytest.fixture(scope="module")
def made(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Keys, and a certificate of each."""
    folder = tmp_path_factory.mktemp("keys")
    authority = keygen(folder / "authority")
    for name, kind in KINDS.items():
        certify(authority, keygen(folder / name, kind), "-n", "nobody")
        (folder / f"{name}-cert.pub").rename(folder / f"{name}.certificate")
    return folder


@dataclass(frozen=True)
class Seen:
    """What a server saw of one client."""

    keys: str
    """The offered keys, without duplicates."""
    tries: int
    success: bool


async def compare(
    case: Case,
    made: Path,
    folder: Path,
    make_sshd: MakeSshd,
    agent: Agent,
    prepare: Callable[[Sshd], None] = lambda sshd: None,
) -> Seen:
    """Return the keys that ssh offers, and assert that gridtui offers the same."""
    sshd = make_sshd(options=["LogLevel DEBUG", *case.server])
    sshd.authorized_keys.write_text("".join(f"{public(made / name)}\n" for name in case.good))
    for name in KINDS:
        for ending in ("", ".pub", ".certificate"):
            shutil.copy(made / (name + ending), folder / (name + ending))
    for name in case.beside:
        shutil.copy(folder / f"{name}.certificate", folder / f"{name}-cert.pub")
    if case.agent:
        agent.add(*(folder / name for name in case.agent))
    config = folder / "config"
    lines = [f"IdentityAgent {agent.socket}", f"UserKnownHostsFile {sshd.known_hosts}", *case.options]
    lines += [f"IdentityFile {folder / name}" for name in case.files] or ["IdentityFile none"]
    lines += [f"CertificateFile {folder / name}.certificate" for name in case.listed]
    config.write_text("\n".join(lines) + "\n")

    prepare(sshd)
    begin = len(sshd.log())
    done = _ssh("-F", str(config), "-o", "BatchMode=yes", "-p", str(sshd.port), "-l", sshd.user, sshd.address, "true")
    theirs = _seen(sshd, begin, made, done.returncode == 0)
    begin = len(sshd.log())
    success = True
    try:
        async with Pool(SshSettings(config=str(config))) as pool:
            await pool.connect(Node("node", sshd.address, port=sshd.port, user=sshd.user))
    except LoginError:
        success = False
    ours = _seen(sshd, begin, made, success)
    assert (ours.keys, ours.success) == (theirs.keys, theirs.success)
    assert ours.tries <= theirs.tries  # ssh offers a certificate twice that is named and in the agent
    return theirs


def _ssh(*words: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(["ssh", *words], capture_output=True, text=True, check=False)


def _seen(sshd: Sshd, begin: int, made: Path, success: bool) -> Seen:
    until = time.monotonic() + 10
    while "child log fd closed" not in sshd.log()[begin:].partition("method none")[2] and time.monotonic() < until:
        time.sleep(0.01)
    log = sshd.log()[begin:]
    names = {_fingerprint(made / f"{name}.pub"): name for name in KINDS}
    tried = [names[print] + ("+" if "-cert-" in algorithm else "") for algorithm, print in _TEST.findall(log)]
    return Seen(" ".join(dict.fromkeys(tried)), log.count("method publickey"), success)


@cache
def _fingerprint(path: Path) -> str:
    return subprocess.run(["ssh-keygen", "-lf", path], capture_output=True, text=True, check=True).stdout.split()[1]


@pytest.mark.parametrize(
    ("case", "keys", "tries", "success"),
    [
        (Case(agent="ab", files="c", good="b", server=["MaxAuthTries 2"]), "a b", 3, True),
        (Case(agent="abr", files="crb"), "b r a c", 4, False),
        (Case(agent="abr", files="crb", options=["IdentitiesOnly yes"]), "b r c", 3, False),
        (Case(agent="ab", files="cbd", listed="c"), "c+ b a c d", 5, False),
        (Case(agent="ab", files="cbd", beside="cb"), "b b+ a c c+ d", 6, False),
        (Case(files="rsd", listed="r", good="d", server=["MaxAuthTries 4"]), "r+ r s d", 5, True),
        (Case(files="rad", server=["PubkeyAcceptedAlgorithms ssh-ed25519"], good="a"), "a", 3, True),
    ],
    ids=count(),
)
async def test_a_server_sees_the_keys_as_from_ssh(
    case: Case, keys: str, tries: int, success: bool, made: Path, tmp_path: Path, make_sshd: MakeSshd, agent: Agent
) -> None:
    assert await compare(case, made, tmp_path, make_sshd, agent) == Seen(keys, tries, success)


async def test_pubkey_accepted_algorithms_leaves_keys_out(
    made: Path, tmp_path: Path, make_sshd: MakeSshd, agent: Agent
) -> None:
    case = Case(agent="b", files="rad", options=["PubkeyAcceptedAlgorithms -ssh-ed25519"])
    assert await compare(case, made, tmp_path, make_sshd, agent) == Seen("r d", 2, False)


async def test_keys_limited_to_other_hosts_are_not_offered(
    made: Path, tmp_path: Path, make_sshd: MakeSshd, agent: Agent
) -> None:
    known = tmp_path / "known"
    known.write_text(f"elsewhere {public(made / 's')}\n")
    agent.add(made / "a")
    agent.add("-H", known, "-h", "elsewhere", made / "b")
    case = Case(good="c", server=["MaxAuthTries 2"])

    def limit(sshd: Sshd) -> None:
        known.write_text(sshd.known_hosts.read_text())
        agent.add("-H", known, "-h", f"[{sshd.address}]:{sshd.port}", made / "c")

    assert await compare(case, made, tmp_path, make_sshd, agent, limit) == Seen("a c", 3, True)


def test_the_default_files_are_those_of_ssh() -> None:
    lines = _ssh("-F", "none", "-G", "node").stdout.splitlines()
    theirs = [line.rpartition("/")[2] for line in lines if line.startswith("identityfile ")]
    assert [name for name in theirs if name in keys.DEFAULT_KEYS] == list(keys.DEFAULT_KEYS)


@pytest.mark.parametrize("seed", range(6))
async def test_any_set_of_keys(seed: int, made: Path, tmp_path: Path, make_sshd: MakeSshd, agent: Agent) -> None:
    chance = random.Random(seed)

    def some(most: int) -> str:
        return "".join(chance.sample(list(KINDS), chance.randint(0, most)))

    files = some(4)
    case = Case(
        agent=some(4),
        files=files,
        beside="".join(name for name in files if chance.random() < 0.3),
        listed="".join(name for name in files if chance.random() < 0.2),
        options=["IdentitiesOnly yes"] if chance.random() < 0.4 else [],
        server=[f"MaxAuthTries {chance.randint(1, 6)}"],
        good=some(2),
    )
    await compare(case, made, tmp_path, make_sshd, agent)
