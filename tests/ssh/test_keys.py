"""Which keys a login offers: files, certificates, a real ssh-agent, passphrases. Against a real sshd."""

from __future__ import annotations

import asyncio
import re
import socket
import subprocess
from pathlib import Path

import asyncssh
import pytest
from asyncssh.sk_eddsa import _SKEd25519Key

from gridtui.errors import LoginError
from gridtui.model import Node
from gridtui.settings import SshSettings
from gridtui.ssh import Pool, keys

from .fixtures import MakeSshd
from .openssh import Agent, Sshd, certify, keygen, public

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("ssh_user")]

RSA = asyncssh.generate_private_key("ssh-rsa", key_size=2048)


class FakePrompt:
    """Answers and records passphrase prompts."""

    def __init__(self, *answers: str | None) -> None:
        self.answers = list(answers)
        self.questions: list[str] = []

    async def __call__(self, question: str) -> str | None:
        self.questions.append(question)
        await asyncio.sleep(0)
        return self.answers.pop(0)


def bare(sshd: Sshd, name: str = "node", **options: str) -> Node:
    """The node without a key of its own."""
    return Node(name, sshd.address, port=sshd.port, user=sshd.user, ssh_options=options)


def settings(sshd: Sshd, home: Path, config: str) -> SshSettings:
    (home / ".ssh" / "config").write_text(config)
    return SshSettings(known_hosts=str(sshd.known_hosts))


async def test_default_identities_are_tried(make_sshd: MakeSshd, home: Path) -> None:
    sshd = make_sshd(identity=keygen(home / ".ssh" / "id_ecdsa", "ecdsa"))
    async with Pool(sshd.settings()) as pool:
        await pool.connect(bare(sshd))


async def test_login_with_agent(make_sshd: MakeSshd, agent: Agent, home: Path) -> None:
    sshd = make_sshd()
    agent.add(sshd.identity)
    config = settings(sshd, home, f"IdentityAgent {agent.socket}\n")
    async with Pool(config) as pool:
        await asyncio.gather(*(pool.connect(bare(sshd, f"n{number}")) for number in range(4)))


async def test_login_with_agent_from_environment(
    make_sshd: MakeSshd, agent: Agent, monkeypatch: pytest.MonkeyPatch
) -> None:
    sshd = make_sshd()
    agent.add(sshd.identity)
    monkeypatch.setenv("SSH_AUTH_SOCK", str(agent.socket))
    async with Pool(sshd.settings()) as pool:
        await pool.connect(bare(sshd))


async def test_identities_only_skips_other_agent_keys(
    make_sshd: MakeSshd, agent: Agent, home: Path, tmp_path: Path
) -> None:
    sshd = make_sshd()
    others = [keygen(tmp_path / f"other{number}") for number in range(6)]
    agent.add(*others, sshd.identity)
    only_public = home / ".ssh" / "chosen"
    (home / ".ssh" / "chosen.pub").write_text(public(sshd.identity) + "\n")  # ssh, too, finds the agent's key by this
    config = f"IdentityAgent {agent.socket}\nIdentityFile {only_public}\nIdentitiesOnly yes\n"
    async with Pool(settings(sshd, home, config)) as pool:
        await pool.connect(bare(sshd))
    assert "Failed publickey" not in sshd.log()


async def test_too_many_agent_keys_are_reported(make_sshd: MakeSshd, agent: Agent, home: Path, tmp_path: Path) -> None:
    sshd = make_sshd()
    agent.add(*(keygen(tmp_path / f"other{number}") for number in range(7)))
    async with Pool(settings(sshd, home, f"IdentityAgent {agent.socket}\n")) as pool:
        with pytest.raises(LoginError, match=r"Too many authentication failures.*IdentitiesOnly"):
            await pool.connect(bare(sshd))


async def test_a_dead_agent_is_named(make_sshd: MakeSshd, home: Path, tmp_path: Path) -> None:
    sshd = make_sshd()
    async with Pool(settings(sshd, home, f"IdentityAgent {tmp_path}/nobody\n")) as pool:
        with pytest.raises(LoginError, match=r"no key to offer; skipped the agent at .*/nobody") as caught:
            await pool.connect(bare(sshd))
    assert "ssh-add" in caught.value.hint, "nothing on the server helps"


async def test_key_readable_by_others_is_skipped(make_sshd: MakeSshd) -> None:
    sshd = make_sshd()
    sshd.identity.chmod(0o640)
    theirs = await asyncio.to_thread(subprocess.run, sshd.ssh("true"), capture_output=True, check=False)
    assert theirs.returncode == 255
    async with Pool(sshd.settings()) as pool:
        with pytest.raises(LoginError, match=re.escape(f"other users can read it); run `chmod 600 {sshd.identity}`")):
            await pool.connect(sshd.node("before"))
        sshd.identity.chmod(0o600)
        await pool.connect(sshd.node("after"))


async def test_a_hardware_key_needs_an_agent(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(keys, "sk_available", False)
    key = _SKEd25519Key(b"x" * 32, "ssh:", 1, b"handle")
    (tmp_path / "id_ed25519_sk").write_bytes(key.export_private_key("openssh"))
    (tmp_path / "id_ed25519_sk").chmod(0o600)
    (tmp_path / "id_ed25519_sk.pub").write_bytes(key.export_public_key("openssh"))
    offer = await keys.Keyring().offer([tmp_path / "id_ed25519_sk"])
    assert offer.pairs == []
    assert offer.skipped == [f"{tmp_path}/id_ed25519_sk (a hardware key: add it to an agent with ssh-add)"]


async def test_login_after_agent_restart(make_sshd: MakeSshd, home: Path, tmp_path: Path) -> None:
    sshd = make_sshd()
    async with Pool(settings(sshd, home, f"IdentityAgent {tmp_path}/agent\n")) as pool:
        for name in ("before", "after"):
            with Agent(tmp_path) as agent:
                agent.add(sshd.identity)
                await pool.connect(bare(sshd, name))
            agent.socket.unlink(missing_ok=True)


async def test_login_with_a_key_restricted_later(
    make_sshd: MakeSshd, agent: Agent, home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("gridtui.ssh.keys.RESTRICTION_TTL", 0)
    sshd = make_sshd()
    agent.add(sshd.identity)
    async with Pool(settings(sshd, home, f"IdentityAgent {agent.socket}\n")) as pool:
        await pool.connect(bare(sshd, "before"))
        agent.add("-D")
        agent.add("-H", sshd.known_hosts, "-h", f"[{sshd.address}]:{sshd.port}", sshd.identity)
        await pool.connect(bare(sshd, "after"))


async def test_cancelled_login_keeps_the_agent_usable(agent: Agent, tmp_path: Path) -> None:
    agent.add(keygen(tmp_path / "key"))
    ring = keys.Keyring()
    [pair] = (await ring.offer((), agent=str(agent.socket))).pairs
    for steps in range(1, 6):
        for asked in (ring.offer((), agent=str(agent.socket)), pair.sign_async(b"data")):  # type: ignore[attr-defined]
            task = asyncio.ensure_future(asked)
            for _ in range(steps):
                await asyncio.sleep(0)
            task.cancel()
            await asyncio.wait([task])
            assert await pair.sign_async(b"data")  # type: ignore[attr-defined]
    await ring.close()


async def test_hung_agent_does_not_block_logins(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(keys, "AGENT_TIMEOUT", 0.1)
    with socket.socket(socket.AF_UNIX) as silent:
        silent.bind(str(tmp_path / "silent"))
        silent.listen()
        ring = keys.Keyring()
        offer = await asyncio.wait_for(ring.offer((), agent=str(tmp_path / "silent")), 10)
        await ring.close()
    assert offer.skipped == [f"the agent at {tmp_path}/silent (no answer)"]


async def test_a_passphrase_is_asked_for_once_for_all(make_sshd: MakeSshd, tmp_path: Path) -> None:
    sshd = make_sshd(identity=keygen(tmp_path / "locked", passphrase="secret words"))
    prompt = FakePrompt("wrong", "secret words")
    async with Pool(sshd.settings(), ask=prompt) as pool:
        await asyncio.gather(*(pool.connect(sshd.node(f"n{number}")) for number in range(5)))
    assert prompt.questions == [
        f"Passphrase for {sshd.identity}: ",
        f"Incorrect passphrase. Passphrase for {sshd.identity}: ",
    ]


@pytest.mark.parametrize(
    ("answers", "says"), [((None,), "no passphrase was given"), (("a", "b", "c"), "3 passphrases were wrong")]
)
async def test_locked_key_is_skipped(
    make_sshd: MakeSshd, tmp_path: Path, answers: tuple[str | None, ...], says: str
) -> None:
    sshd = make_sshd(identity=keygen(tmp_path / "locked", passphrase="secret words"))
    prompt = FakePrompt(*answers)
    async with Pool(sshd.settings(), ask=prompt) as pool:
        for name in ("a", "b"):
            with pytest.raises(LoginError, match=says):
                await pool.connect(sshd.node(name))
    assert prompt.answers == []


async def test_batch_mode_forbids_the_prompt(make_sshd: MakeSshd, tmp_path: Path) -> None:
    sshd = make_sshd(identity=keygen(tmp_path / "locked", passphrase="secret words"))
    prompt = FakePrompt("secret words")
    async with Pool(sshd.settings(), ask=prompt) as pool:
        with pytest.raises(LoginError, match="ssh-add"):
            await pool.connect(sshd.node(ssh_options={"batchmode": "yes"}))
    assert not prompt.questions


async def test_no_prompt_while_another_key_works(make_sshd: MakeSshd, agent: Agent, home: Path) -> None:
    sshd = make_sshd()
    agent.add(sshd.identity)
    sshd.authorize(keygen(home / ".ssh" / "id_rsa", "rsa", passphrase="secret words"))
    prompt = FakePrompt()
    async with Pool(settings(sshd, home, f"IdentityAgent {agent.socket}\n"), ask=prompt) as pool:
        await pool.connect(bare(sshd))
    assert prompt.questions == []


def reencode(key: Path) -> None:
    """Rewrite the key in the old PEM format."""
    key.unlink()
    command = ["ssh-keygen", "-q", "-t", "rsa", "-m", "PEM", "-N", "secret words", "-f", str(key)]
    subprocess.run(command, input=b"y\n", check=True, capture_output=True)


@pytest.mark.parametrize("public_half", [True, False])
async def test_only_the_accepted_key_is_unlocked(
    make_sshd: MakeSshd, home: Path, tmp_path: Path, public_half: bool
) -> None:
    sshd = make_sshd()
    locked = [keygen(tmp_path / f"locked{number}", passphrase="secret words") for number in range(2)]
    if not public_half:  # the old format hides it
        reencode(locked[1])
    sshd.authorize(locked[1])
    if not public_half:
        locked[1].with_name("locked1.pub").unlink()
    stranger = keygen(tmp_path / "stranger")
    config = "".join(f"IdentityFile {key}\n" for key in [locked[0], stranger, locked[1]])
    prompt = FakePrompt("secret words")
    async with Pool(settings(sshd, home, config), ask=prompt) as pool:
        await asyncio.gather(*(pool.connect(bare(sshd, f"n{number}")) for number in range(5)))
    assert prompt.questions == [f"Passphrase for {locked[1]}: "]


async def test_hint_suggests_an_agent_without_a_prompt(make_sshd: MakeSshd, tmp_path: Path) -> None:
    sshd = make_sshd(identity=keygen(tmp_path / "locked", passphrase="secret words"))
    async with Pool(sshd.settings()) as pool:
        with pytest.raises(LoginError, match="encrypted: add it to an agent with ssh-add"):
            await pool.connect(sshd.node())


async def test_an_encrypted_key_in_the_agent_needs_no_passphrase(
    make_sshd: MakeSshd, agent: Agent, home: Path, tmp_path: Path
) -> None:
    plain = keygen(tmp_path / "key")
    agent.add(plain)
    locked = keygen(tmp_path / "other", passphrase="secret words")
    sshd = make_sshd(identity=plain)
    (tmp_path / "locked.pub").write_text(public(plain))
    (tmp_path / "locked").write_bytes(locked.read_bytes())
    config = f"IdentityAgent {agent.socket}\nIdentityFile {tmp_path}/locked\n"
    prompt = FakePrompt()
    async with Pool(settings(sshd, home, config), ask=prompt) as pool:
        await pool.connect(bare(sshd))
    assert prompt.questions == []


@pytest.mark.parametrize("kind", ["ed25519", "rsa"])
@pytest.mark.parametrize("where", ["beside", "CertificateFile", "agent", "agent and file"])
async def test_user_certificates(
    make_sshd: MakeSshd, agent: Agent, home: Path, tmp_path: Path, where: str, kind: str
) -> None:
    authority = keygen(tmp_path / "authority")
    key = keygen(tmp_path / "key", kind)
    sshd = make_sshd(options=[f"TrustedUserCAKeys {authority}.pub"])
    certificate = certify(authority, key, "-n", sshd.user)
    config = f"IdentityFile {key}\n"
    if where == "agent":
        agent.add(key)  # takes the certificate that lies beside it, too
        config = f"IdentityAgent {agent.socket}\n"
    elif where != "beside":
        certificate = certificate.rename(tmp_path / "elsewhere.pub")
        config += f"CertificateFile {certificate}\n"
        if where == "agent and file":
            agent.add(key)
            config += f"IdentityAgent {agent.socket}\n"
    async with Pool(settings(sshd, home, config)) as pool:
        await pool.connect(bare(sshd))
    assert "-CERT" in sshd.log()


async def test_refusal_lists_user_keys_and_other_methods(make_sshd: MakeSshd, tmp_path: Path) -> None:
    sshd = make_sshd(options=["KbdInteractiveAuthentication yes", "PasswordAuthentication yes"])
    node = Node("n", sshd.address, port=sshd.port, user=sshd.user, identity=str(keygen(tmp_path / "stranger")))
    async with Pool(sshd.settings()) as pool:
        with pytest.raises(LoginError) as caught:
            await pool.connect(node)
    text = str(caught.value)
    assert text.startswith(f"permission denied for {sshd.user}@127.0.0.1:{sshd.port}: offered {tmp_path}/stranger; ")
    assert "password" in text
    assert caught.value.evidence.node == "n"


async def test_missing_identity_file_is_reported(shared: Sshd, tmp_path: Path) -> None:
    node = Node("n", shared.address, port=shared.port, user=shared.user, identity=str(tmp_path / "none"))
    async with Pool(shared.settings()) as pool:
        with pytest.raises(LoginError, match=r"skipped .*/none \(no such file\)"):
            await pool.connect(node)


async def test_changed_key_file_is_reloaded(make_sshd: MakeSshd, tmp_path: Path) -> None:
    sshd = make_sshd()
    key = tmp_path / "later"
    node = Node("n", sshd.address, port=sshd.port, user=sshd.user, identity=str(key))
    async with Pool(sshd.settings()) as pool:
        with pytest.raises(LoginError):
            await pool.connect(node)
        sshd.authorize(keygen(key))
        with pytest.raises(LoginError):
            await pool.connect(node)
        pool.forget(node)
        await pool.connect(node)


NEW = ("ssh-ed25519", "rsa-sha2-256", "rsa-sha2-512")
CERTIFICATE = "-cert-v01@openssh.com"


@pytest.mark.parametrize(
    ("ours", "theirs", "version", "signs", "certificate"),
    [
        (None, NEW, "OpenSSH_9.2", "rsa-sha2-512", "rsa-sha2-512"),
        (None, ("ssh-rsa",), "OpenSSH_7.4", "rsa-sha2-512", "ssh-rsa"),
        (None, (), "OpenSSH_5.3", "ssh-rsa", "ssh-rsa"),
        (None, NEW, "OpenSSH_7.7", "rsa-sha2-512", "ssh-rsa"),
        (None, ("ssh-ed25519",), "dropbear_2024.86", None, None),
        (("ssh-ed25519", "rsa-sha2-256", f"rsa-sha2-256{CERTIFICATE}"), NEW, "OpenSSH_9.2", *["rsa-sha2-256"] * 2),
        (("rsa-sha2-512", f"rsa-sha2-512{CERTIFICATE}"), (), "OpenSSH_5.3", None, None),
        (("ssh-ed25519",), NEW, "OpenSSH_9.2", None, None),
    ],
)
def test_how_rsa_keys_sign(
    ours: tuple[str, ...] | None, theirs: tuple[str, ...], version: str, signs: str | None, certificate: str | None
) -> None:
    key = RSA
    pair = asyncssh.load_keypairs([key])[0]
    assert keys.negotiate_signature(pair, ours, theirs, f"SSH-2.0-{version}") is (signs is not None)
    assert signs is None or (pair.algorithm, pair.sig_algorithm) == (signs.encode(), signs.encode())
    cert = key.generate_user_certificate(key, "test", principals=["nobody"])
    pair = asyncssh.load_keypairs([(key, cert)])[0]
    assert keys.negotiate_signature(pair, ours, theirs, f"SSH-2.0-{version}") is (certificate is not None)
    assert certificate is None or pair.algorithm == f"{certificate}{CERTIFICATE}".encode()


def test_dsa_keys_are_not_offered_by_default() -> None:
    pair = asyncssh.load_keypairs([asyncssh.generate_private_key("ssh-dss")])[0]
    assert not keys.negotiate_signature(pair, None, (), "")
    assert keys.negotiate_signature(pair, ("ssh-dss",), (), "")
