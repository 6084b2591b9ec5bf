"""Attestation with a software TPM behind a real sshd."""

import asyncio
import base64
import contextlib
import os
import random
import struct
import subprocess
import time
from dataclasses import replace

import pytest
import yaml

from gridtui import inventory
from gridtui._base.scripts import read_stripped_script
from gridtui.fleet import Fleet
from gridtui.model import Node
from gridtui.monitor import watcher
from gridtui.monitor.attestation import forget_baseline
from gridtui.monitor.attestation.attest import SCRIPT, evaluate_quote
from gridtui.monitor.attestation.events import read_events
from gridtui.monitor.attestation.quotes import SELECTION, Quote, QuoteError
from gridtui.monitor.probes import parse_facts
from gridtui.settings import Settings
from tests.waiting import async_until

from .. import tpm

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("ssh_user")]

NONCE = bytes(range(32))


class SoftwareTpm:
    def __init__(self, folder):
        self.folder = folder
        self._process = None
        self.env = {"TPM2TOOLS_TCTI": f"swtpm:path={folder}/socket", "GRIDTUI_EVENT_LOG": f"{folder}/events"}

    def boot(self, events):
        self.close()
        sockets = (
            "--server",
            f"type=unixio,path={self.folder}/socket",
            "--ctrl",
            f"type=unixio,path={self.folder}/socket.ctrl",
        )
        flags = ("--tpm2", "--tpmstate", f"dir={self.folder}", "--flags", "not-need-init,startup-clear")
        self._process = subprocess.Popen(["swtpm", "socket", *sockets, *flags])
        while self.run("tpm2_getrandom 1", check=False) == b"":
            time.sleep(0.02)
        self.run(tpm.extend_command(events))
        (self.folder / "events").write_bytes(tpm.event_log(events))

    def run(self, script, *arguments, check=True):
        return subprocess.run(
            ["sh", "-c", script, "sh", *arguments], env=os.environ | self.env, capture_output=True, check=check
        ).stdout

    def quote(self, selection=SELECTION):
        return self.run(read_stripped_script(SCRIPT), NONCE.hex(), selection, "log")

    def close(self):
        if self._process:
            self._process.terminate()
            self._process.wait()


@pytest.fixture
def chip(tmp_path_factory):
    with contextlib.closing(SoftwareTpm(tmp_path_factory.mktemp("tpm"))) as chip:
        chip.boot(tpm.boot())
        yield chip


def judge(output, name="node", enrol=False):
    result = evaluate_quote(name, output, NONCE, enrol)
    return str(result.status), *result.differences


def test_differences_are_explained_and_can_be_accepted(chip):
    assert judge(chip.quote()) == ("not-enrolled",)
    assert judge(chip.quote(), enrol=True) == ("enrolled",)
    chip.boot(tpm.boot())
    assert judge(chip.quote()) == ("attested",)
    chip.boot([*tpm.boot(secure=False)[:2], *tpm.boot()[3:], (8, tpm.IPL, b"kernel_cmdline: init=/bin/sh\0", b"x")])
    assert judge(chip.quote()) == (
        "changed",
        "PCR 4 (boot loader): removed EFI program \\EFI\\debian\\grubx64.efi",
        "PCR 7 (Secure Boot): changed EFI variable SecureBoot",
        "PCR 8 (GRUB commands): added kernel_cmdline: init=/bin/sh",
    )
    (chip.folder / "events").write_bytes(tpm.event_log(tpm.boot()))  # the node shows its old log
    status, *lines = judge(chip.quote())
    assert status == "changed" and all("cause unknown" in line for line in lines)
    judge(chip.quote(), enrol=True)
    assert judge(chip.quote()) == ("attested",)


def test_a_node_cannot_borrow_replay_or_edit_a_quote(chip, tmp_path_factory):
    good = chip.quote()
    judge(good, enrol=True)
    assert judge(good, "twin", enrol=True) == ("invalid",)
    assert "nonce" in evaluate_quote("node", good, bytes(32), False).why
    assert (
        "other registers" in evaluate_quote("node", chip.quote("sha256:0,1,2,3,4,5,6,7,8,13,14,15"), NONCE, False).why
    )
    with contextlib.closing(SoftwareTpm(tmp_path_factory.mktemp("tpm"))) as other:
        other.boot(tpm.boot())
        assert judge(other.quote()) == judge(other.quote(), enrol=True) == ("invalid",)
        assert forget_baseline("node") and judge(other.quote(), enrol=True) == ("enrolled",)
    quote = Quote.parse(good)
    generator = random.Random(4)
    for _ in range(300):
        data = bytearray(getattr(quote, name := generator.choice(["message", "signature", "values"])))
        data[generator.randrange(len(data))] ^= 1 << generator.randrange(8)
        with pytest.raises(QuoteError):
            replace(quote, **{name: bytes(data)}).verify(NONCE)
    for output in (
        b"",
        b"\xff",
        b"key AAAA",
        good + b"more AAAA\n",
        good.replace(base64.b64encode(quote.key), b"AAAA"),
    ):
        assert judge(output) == ("invalid",)


def test_the_event_log_is_read_like_tpm2_eventlog_and_may_be_damaged(chip):
    replayed = yaml.safe_load(chip.run("tpm2_eventlog $GRIDTUI_EVENT_LOG"))["pcrs"]["sha256"]
    values = {pcr: f"{value:064x}" for pcr, value in replayed.items()}
    log = tpm.event_log(tpm.boot())
    assert read_events(log, values).keys() == {0, 4, 7, 9}
    generator = random.Random(5)
    for at in range(len(log)):
        assert 9 not in read_events(log[:at], values)
        read_events(log[:at] + generator.randbytes(4) + log[at + 4 :], values)


async def test_a_tpm_without_a_sha256_bank_is_no_forgery(chip, make_sshd):
    chip.run("tpm2_pcrallocate sha1:all+sha256:none")
    chip.close()
    with contextlib.suppress(subprocess.CalledProcessError):  # it cannot extend the missing bank
        chip.boot(tpm.boot())
    sshd = make_sshd(options=[f"SetEnv HOME={chip.folder} TPM2TOOLS_TCTI={chip.env['TPM2TOOLS_TCTI']}"])
    result = (await Fleet(inventory.from_nodes([sshd.node("a")]), Settings(ssh=sshd.settings())).attest())["a"]
    assert (result.status, result.why.partition(";")[0]) == ("failed", "the TPM has no SHA-256 bank")


def test_a_changed_kernel_command_line_is_named(chip):
    def boot(options):
        chip.boot([(9, 6, struct.pack("<II", 0x8F3B22ED, 26) + b"LOADED_IMAGE::LoadOptions\0", options)])
        return chip.quote()

    judge(boot(b"quiet"), enrol=True)
    assert judge(boot(b"init=/bin/sh")) == ("changed", "PCR 9 (kernel and initrd): changed kernel command line")


async def test_the_selection_follows_the_tpm(chip, make_sshd, monkeypatch):
    monkeypatch.setattr(watcher, "ATTEST_INTERVAL", 0.5)
    sshd = make_sshd(
        options=[f"SetEnv HOME={chip.folder} " + " ".join(f"{name}={value}" for name, value in chip.env.items())]
    )
    fleet = Fleet(inventory.from_nodes([sshd.node("a"), sshd.node("b")]), Settings(ssh=sshd.settings()))

    async def until(selected):
        await async_until(lambda: fleet.select("attested") == selected)

    assert await fleet.choose("attested") == []
    assert (await fleet.attest("a", enrol=True))["a"].ok
    assert (await fleet.choose("attested"), await fleet.choose("attested=no")) == (["a"], ["b"])
    async with fleet:
        await until(["a"])
        await asyncio.to_thread(sshd.stop)
        await until([])
        assert "attestation" not in fleet.status("a").facts.extra or not fleet.status("a").reach.up
        await asyncio.to_thread(sshd.start)
        await until(["a"])
        await asyncio.to_thread(chip.run, tpm.extend_command(tpm.boot()[:1]))
        await until([])
        assert fleet.status("a").facts.extra["attestation"] == "changed: other boot measurements in PCR 0"


async def test_an_error_message_cannot_claim_attestation(chip, make_sshd, tmp_path):
    judge(chip.quote(), "a", enrol=True)
    (tmp_path / "tpm2_createprimary").write_text("#!/bin/sh\necho attested >&2; exit 1\n")
    (tmp_path / "tpm2_createprimary").chmod(0o755)
    sshd = make_sshd(
        options=[f"SetEnv HOME={tmp_path} PATH={tmp_path}:/usr/bin:/bin TPM2TOOLS_TCTI={chip.env['TPM2TOOLS_TCTI']}"]
    )
    assert await Fleet(inventory.from_nodes([sshd.node("a")]), Settings(ssh=sshd.settings())).choose("attested") == []


def test_a_node_or_label_named_attested_keeps_its_meaning():
    nodes = inventory.from_nodes([Node("attested", "x"), Node("b", "x", labels={"attested": "2024"})])
    assert [inventory.select(text).resolve(nodes) for text in ("attested", "attested=2024")] == [["attested"], ["b"]]


@pytest.mark.parametrize(
    ("section", "kind"), [("has\nsev-snp", "sev-snp"), ("cvm\nsev-snp", "sev-snp"), ("flags\nflags : tdx_guest", "tdx")]
)
def test_confidential_machines_are_labelled_unverified(section, kind):
    facts = parse_facts("a", f"@gridtui-facts {section}\n".encode(), 0.0)
    assert kind in facts.capabilities and facts.extra == {"confidential": f"{kind} (unverified)"}
