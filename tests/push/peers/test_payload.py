"""Archives, unpacked with the real tar, gzip and sha256sum."""

from __future__ import annotations

import asyncio
import hashlib
import os
import subprocess
from pathlib import Path

import pytest

from gridtui.push import TransferOptions, TransferPlan, command
from gridtui.push.peers.install import build_install_command
from gridtui.push.peers.payload import (
    MAX_PENDING_PARTS,
    ArchiveManifest,
    ArchivePacker,
    ArchivePart,
    RelayError,
    build_manifest,
    part_size,
)
from gridtui.push.sources import PushSources

NAMES = [
    b"plain",
    b"a b",
    b"new\nline",
    b"q'uote\"",
    b"-dash",
    b"back\\slash",
    b"\xff\xfe",
    "ä".encode(),
    b"#134",
    b"x" * 150,
]


def tree(directory: Path, size: int = 1000) -> None:
    for name in NAMES:
        path = os.path.join(os.fsencode(directory), b"d-" + name)
        os.makedirs(path, mode=0o751)
        with open(os.path.join(path, name), "wb") as file:
            file.write(os.urandom(size))
        os.utime(os.path.join(path, name), (1_600_000_000, 1_600_000_000))
    os.symlink("nowhere\nelse", directory / "link")
    (directory / "empty").mkdir(mode=0o700)
    (directory / "zero").write_bytes(b"")


async def packed(
    plan: TransferPlan, tmp_path: Path, size: int = 4096
) -> tuple[ArchiveManifest, Path, list[ArchivePart]]:
    """Pack it and unpack it with the programs a node uses."""
    manifest = await build_manifest(PushSources(plan))
    parts: list[ArchivePart] = []
    out = tmp_path / "out"
    out.mkdir()
    with ArchivePacker(plan, manifest, size, tmp_path) as packer:

        def on_progress(part: ArchivePart) -> None:
            parts.append(part)
            stream.write(part.path.read_bytes())
            assert hashlib.sha256(part.path.read_bytes()).hexdigest() == part.digest
            packer.drop(part.number)

        with (tmp_path / "stream").open("wb") as stream:
            count = await packer.run(on_progress)
            await _settled(parts, count)
        directory = packer.directory
    assert not directory.exists()
    unpack(tmp_path, "gzip -dc" if manifest.uses_gzip(plan) else "cat")
    return manifest, out, parts


def unpack(tmp_path: Path, program: str) -> None:
    out = tmp_path / "out"
    subprocess.run(["sh", "-c", f"{program} <{tmp_path}/stream | tar -xpf - -C {out}"], check=True)
    subprocess.run(["sha256sum", "--quiet", "-c", "sums"], cwd=out, check=True)


async def _settled(parts: list[ArchivePart], count: int) -> None:
    while len(parts) < count:  # noqa: ASYNC110 - the thread's last callback is still queued
        await asyncio.sleep(0)


def same(one: Path, other: Path, *more: str) -> bool:
    done = subprocess.run(
        ["rsync", "-aniH", "--checksum", "--delete", *more, f"{one}/", f"{other}/"],
        capture_output=True,
        text=True,
        check=True,
    )
    assert done.stdout == ""
    return True


@pytest.mark.slow
@pytest.mark.parametrize("size", [100, 400_000])
async def test_names_modes_times_and_contents_come_out_as_they_went_in(tmp_path: Path, size: int) -> None:
    source = tmp_path / "source"
    source.mkdir()
    tree(source, size)
    manifest, out, parts = await packed(TransferPlan((f"{source}/",), "/x"), tmp_path)
    assert same(source, out / "t" / "0")
    assert manifest.files == len(NAMES) + 1
    assert manifest.size == len(NAMES) * size
    assert manifest.uses_gzip(TransferPlan(("/x",), "/x")) is (size == 100)
    assert all(part.size == 4096 for part in parts[:-1])


@pytest.mark.needs("rsync")
async def test_filters_are_rsyncs(tmp_path: Path) -> None:
    source = tmp_path / "source"
    source.mkdir()
    tree(source)
    plan = TransferPlan(
        (str(source),), "/x", options=TransferOptions(filters=("--include=*/", "--include=plain", "--exclude=*"))
    )
    manifest, out, _ = await packed(plan, tmp_path)
    assert manifest.files == 1
    assert (out / "t/0/source/d-plain/plain").exists()
    assert manifest.top_names == ["source"]


@pytest.mark.needs("rsync")
async def test_hard_links_stay_links(tmp_path: Path) -> None:
    source = tmp_path / "source"
    source.mkdir()
    (source / "a").write_bytes(os.urandom(5000))
    os.link(source / "a", source / "b")
    _, out, _ = await packed(TransferPlan((f"{source}/",), "/x", options=TransferOptions(hard_links=True)), tmp_path)
    assert (out / "t/0/a").stat().st_ino == (out / "t/0/b").stat().st_ino


@pytest.mark.needs("rsync")
async def test_several_sources_keep_apart_until_they_are_placed(tmp_path: Path) -> None:
    for name in ("one", "two"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "same").write_text(name)
    plan = TransferPlan((f"{tmp_path}/one/", f"{tmp_path}/two"), str(tmp_path / "there"))
    manifest, out, _ = await packed(plan, tmp_path)
    done = _placed(plan, manifest, tmp_path)
    assert done.returncode == 0, done.stderr
    assert (tmp_path / "there/same").read_text() == "one"
    assert (tmp_path / "there/two/same").read_text() == "two"
    assert (out / "t/0/same").stat().st_ino == (tmp_path / "there/same").stat().st_ino, "linked, not copied"


def _placed(plan: TransferPlan, manifest: ArchiveManifest, tmp_path: Path) -> subprocess.CompletedProcess[bytes]:
    _, text = build_install_command(plan, manifest)
    return subprocess.run(["sh", "-c", f"stage='{tmp_path}'; {text}"], capture_output=True, check=False, cwd=tmp_path)


def peer(source: str, target: Path) -> None:
    subprocess.run(["rsync", "-a", source, target], check=True)


@pytest.mark.slow
@pytest.mark.parametrize("end", ["", "/"])
@pytest.mark.parametrize("there", ["nothing", "folder", "old"])
async def test_it_is_placed_as_rsync_would(tmp_path: Path, end: str, there: str) -> None:
    source = tmp_path / "so'urce"
    source.mkdir()
    tree(source)
    old = tmp_path / "old"
    old.mkdir()
    tree(old, 10)
    (old / "other").write_text("stays")
    for target in ("mine", "rsync's"):
        if there != "nothing":
            (tmp_path / target).mkdir()
        if there == "old":
            peer(f"{old}/", tmp_path / target)
    plan = TransferPlan((f"{source}{end}",), str(tmp_path / "mine"))
    manifest, _, _ = await packed(plan, tmp_path)
    done = _placed(plan, manifest, tmp_path)
    assert done.returncode == 0, done.stderr
    peer(f"{source}{end}", tmp_path / "rsync's")
    # Existing directories have the time of their last change.
    assert same(tmp_path / "rsync's", tmp_path / "mine", "--omit-dir-times")


@pytest.mark.needs("rsync")
async def test_a_single_file_gets_the_destination_name(tmp_path: Path) -> None:
    (tmp_path / "image").write_bytes(os.urandom(9000))
    plan = TransferPlan((f"{tmp_path}/image",), str(tmp_path / "new name"))
    manifest, _, _ = await packed(plan, tmp_path)
    done = _placed(plan, manifest, tmp_path)
    assert done.returncode == 0, done.stderr
    assert (tmp_path / "new name").read_bytes() == (tmp_path / "image").read_bytes()


@pytest.mark.needs("rsync")
async def test_special_files_cannot_be_relayed(tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "fifo")
    with pytest.raises(RelayError, match="not a file, directory or link"):
        await build_manifest(PushSources(TransferPlan((f"{tmp_path}/",), "/x")))


@pytest.mark.needs("rsync")
async def test_a_shrinking_file_cannot_be_relayed(tmp_path: Path) -> None:
    source = tmp_path / "source"
    source.mkdir()
    (source / "log").write_bytes(bytes(50_000))
    plan = TransferPlan((f"{source}/",), "/x")
    manifest = await build_manifest(PushSources(plan))
    real = os.lstat

    def grown(path: bytes) -> os.stat_result:
        (source / "log").write_bytes(b"")
        return seen if path.endswith(b"log") else real(path)

    seen = real(os.fsencode(source / "log"))
    with ArchivePacker(plan, manifest, 4096, tmp_path) as packer, pytest.MonkeyPatch.context() as patch:
        patch.setattr("gridtui.push.peers.payload.os.lstat", grown)
        with pytest.raises(RelayError, match="shorter"):
            await packer.run(lambda part: None)


@pytest.mark.needs("rsync")
async def test_packing_is_bounded_and_can_be_stopped(tmp_path: Path) -> None:
    source = tmp_path / "source"
    source.mkdir()
    (source / "big").write_bytes(bytes(4096 * (MAX_PENDING_PARTS + 20)))
    plan = TransferPlan((f"{source}/",), "/x")
    parts: list[ArchivePart] = []
    with ArchivePacker(plan, await build_manifest(PushSources(plan)), 4096, tmp_path) as packer:
        task = asyncio.create_task(packer.run(parts.append))
        while len(parts) < MAX_PENDING_PARTS:  # noqa: ASYNC110 - as above
            await asyncio.sleep(0)
        assert not task.done()
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
    assert len(parts) == MAX_PENDING_PARTS
    assert not packer.directory.exists()


def test_part_sizes_are_bounded() -> None:
    assert part_size(0, 2) == 1 << 20
    assert part_size(1 << 50, 2) == 32 << 20


async def test_relaying_needs_local_rsync(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(command, "build_environment", lambda: {"PATH": str(tmp_path)})
    with pytest.raises(RelayError, match="cannot run rsync"):
        await build_manifest(PushSources(TransferPlan((f"{tmp_path}/",), "/x")))


def test_stale_parts_are_removed_after_a_day(tmp_path: Path) -> None:
    for name in ("gridtui-peers-abc_1234", "gridtui-peers-fresh_12", "gridtui-peers-my-own-data", "other-abc_1234"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "0").write_bytes(b"x")
        if "fresh" not in name:
            os.utime(tmp_path / name, (1_600_000_000, 1_600_000_000))
    (tmp_path / "gridtui-peers-link_123").symlink_to(tmp_path / "other-abc_1234")
    with ArchivePacker(TransferPlan(("/x",), "/y"), ArchiveManifest([], 0, 0), 4096, tmp_path):
        pass
    assert sorted(os.listdir(tmp_path)) == [
        "gridtui-peers-fresh_12",
        "gridtui-peers-link_123",
        "gridtui-peers-my-own-data",
        "other-abc_1234",
    ]
