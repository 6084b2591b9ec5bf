"""Whole broadcasts between loopback servers, each with its own home directory."""

from __future__ import annotations

import contextlib
import os
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from gridtui.model import Node
from gridtui.push import Stop, TransferOptions, TransferPlan, TransferProgress, TransferStage, TransferStatus, summary
from gridtui.push.peers import broadcast
from gridtui.settings import SshSettings
from gridtui.ssh import Pool
from tests.push.conftest import needs_rsync
from tests.push.trees import fill, read_attributes
from tests.ssh.openssh import Sshd

pytestmark = [pytest.mark.slow, needs_rsync, pytest.mark.timeout(120)]

Cluster = tuple[list[Node], Pool, SshSettings]


@pytest.fixture
async def cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Cluster]:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    with contextlib.ExitStack() as stack:
        servers = {}
        for name in "ab":
            home = tmp_path / name
            options = [
                f"SetEnv HOME={home}",
                f"AuthorizedKeysFile {home}/authorized_keys {home}/.ssh/authorized_keys",
            ]
            servers[name] = stack.enter_context(Sshd(home, options=options))
            keys = servers[name].authorized_keys
            # sshd starts in the account's real home directory, whatever HOME is.
            keys.write_text('command="cd && eval \\"$SSH_ORIGINAL_COMMAND\\"" ' + keys.read_text())
        (tmp_path / "known").write_text("".join(server.known_hosts_line() for server in servers.values()))
        settings = SshSettings(config="none", known_hosts=str(tmp_path / "known"))
        nodes = [server.node(name) for name, server in servers.items()]
        async with Pool(settings) as pool:
            for node in nodes:
                done = await (await pool.connect(node)).run("pwd")
                assert done.stdout.decode().strip() == str(tmp_path / node.name)
            yield nodes, pool, settings


@pytest.mark.parametrize(("size", "via", "relayed"), [(3 << 20, "peers", 1), (1000, "rsync", 0)])
async def test_copy_and_delete(cluster: Cluster, tmp_path: Path, size: int, via: str, relayed: int) -> None:
    source = fill(tmp_path / "source" / "file", size)
    for name in "ab":
        fill(tmp_path / name / "target" / "extra", 1)
    notes: list[str] = []
    plan = TransferPlan((f"{source.parent}/",), "target", options=TransferOptions(delete=True))
    results = await broadcast(plan, *cluster, on_notice=notes.append)
    assert [(one.status, one.via, one.deleted) for one in results] == [(TransferStatus.OK, via, 1)] * 2, notes
    assert sum(bool(one.feeder) for one in results) == relayed, notes
    for name in "ab":
        assert (tmp_path / name / "target" / "file").read_bytes() == source.read_bytes()
        assert not {entry for entry in os.listdir(tmp_path / name) if entry.startswith((".ssh", ".gridtui"))}


async def test_a_deletion_obeys_the_rules_that_its_dry_run_has_seen(cluster: Cluster, tmp_path: Path) -> None:
    source = fill(tmp_path / "source/model", 3 << 20).parent
    (source / ".rules").write_text("")
    checkpoints = [fill(tmp_path / name / "target/a.ckpt", 1) for name in "ab"]
    for checkpoint in checkpoints:
        checkpoint.with_name(".rules").write_text("*.ckpt\n")
    options = TransferOptions(delete=True, filters=("--filter=:- .rules",))
    results = await broadcast(TransferPlan((f"{source}/",), "target", options=options), *cluster)
    assert [(one.status, one.deleted) for one in results] == [(TransferStatus.OK, 0)] * 2
    assert all(checkpoint.exists() for checkpoint in checkpoints)


async def test_a_stop_cancels_all_nodes(cluster: Cluster, tmp_path: Path) -> None:
    stop = Stop()

    def on_progress(progress: TransferProgress) -> None:
        if progress.stage is TransferStage.SENDING and not stop.count:
            stop.ask()

    results = await broadcast(
        TransferPlan((str(fill(tmp_path / "file", 20 << 20)),), "target"), *cluster, on_progress, stop=stop
    )
    assert [(one.status, one.error) for one in results] == [(TransferStatus.CANCELLED, "stopped")] * 2
    assert "partial transfer" in summary.format_headline(results, 1)
    assert not [
        entry for name in "ab" for entry in os.listdir(tmp_path / name) if entry.startswith((".gridtui", "target"))
    ]


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
async def test_root_keeps_owners_and_modes(cluster: Cluster, tmp_path: Path) -> None:
    source = fill(tmp_path / "source" / "file", 3 << 20)
    os.chown(source, 1000, 1000)
    source.chmod(0o4664)
    plan = TransferPlan((f"{source.parent}/",), "target")
    copies = [tmp_path / name / "target" / "file" for name in "ab"]
    for seed in (2, 3):  # a new file, then another with the same size and time
        os.utime(fill(source, 3 << 20, seed), (5, 5))
        assert [(result.ok, result.via) for result in await broadcast(plan, *cluster)] == [(True, "peers")] * 2
        assert [read_attributes(copy) for copy in copies] == [(0, 0, 0o644)] * 2
        assert [copy.read_bytes() == source.read_bytes() for copy in copies] == [True] * 2

    os.chown(copies[0], 33, 34)
    copies[1].chmod(0o600)
    fill(source, 3 << 20, seed=4)
    assert all(result.ok for result in await broadcast(plan, *cluster))
    assert [read_attributes(copy) for copy in copies] == [(33, 34, 0o644), (0, 0, 0o600)]
