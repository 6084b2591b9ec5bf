"""Staging over a real sshd: deduplication, atomic transfers and untrusted outputs. A proxy counts the bytes."""

from __future__ import annotations

import asyncio
import hashlib
import inspect
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from gridtui.errors import InputError, SshError, StagingError
from gridtui.jobs.model import Input
from gridtui.jobs.staging import Manifest, OutputLimits, Stage, download
from gridtui.jobs.staging.node_cache import NodeCache
from gridtui.model import Node
from gridtui.push.model import TransferResult, TransferStatus
from gridtui.settings import SshSettings
from gridtui.ssh import system
from tests.jobs.staging.cache import hostile, tree
from tests.push.trees import fill
from tests.push.wire import Wire

from ...ssh.fixtures import MakeSshd
from ...ssh.openssh import Sshd, descendants

pytestmark = [
    pytest.mark.slow,
    pytest.mark.usefixtures("ssh_user"),
    pytest.mark.needs("sshd", "rsync"),
    pytest.mark.timeout(120),
]

MB = 1 << 20


@pytest.fixture(autouse=True)
def state(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    folder = tmp_path / "state"
    monkeypatch.setenv("XDG_STATE_HOME", str(folder))
    monkeypatch.delenv("XDG_RUNTIME_DIR", raising=False)
    return folder


async def run(*words: str, cwd: Path) -> tuple[int, str]:
    """Run asynchronously, because the proxy uses this event loop."""
    process = await asyncio.create_subprocess_exec(*words, cwd=cwd, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
    output, _ = await process.communicate()
    assert process.returncode is not None
    return process.returncode, output.decode()


class StagedNode:
    """A node behind the proxy."""

    def __init__(self, sshd: Sshd, wire: Wire, node: Node, stage: Stage, settings: SshSettings) -> None:
        self.sshd = sshd
        self.wire = wire
        self.node = node
        self.stage = stage
        self.settings = settings
        self.jobs = sshd.home / ".local" / "state" / "gridtui" / "jobs"
        self.objects = self.jobs / "cache" / "objects"
        self._count = 0

    def job(self) -> Path:
        """A new attempt's `work/`."""
        self._count += 1
        work = self.jobs / "spool" / str(self._count) / "work"
        work.mkdir(parents=True)
        return work

    async def keep(self, manifest: Manifest) -> tuple[int, str, Path]:
        """Run the staging script. Return its exit status, its output and `work/`."""
        work = self.job()
        code, output = await run("sh", "-c", manifest.text, cwd=work.parent)
        return code, output, work

    async def place(self, manifest: Manifest) -> Path:
        """Like `keep`, asserting success."""
        code, output, work = await self.keep(manifest)
        assert code == 0, output
        return work

    def held(self) -> set[str]:
        return {path.name for path in self.objects.iterdir()}

    def list_incoming(self) -> list[str]:
        """Return the files left in `incoming/`."""
        incoming = self.jobs / "cache" / "incoming"
        return [str(path.relative_to(incoming)) for path in incoming.rglob("*") if path.is_file()]


Make = Callable[..., AbstractAsyncContextManager[StagedNode]]


@pytest.fixture
def place(make_sshd: MakeSshd, tmp_path: Path) -> Make:
    @asynccontextmanager
    async def make(
        *options: str,
        direct: bool = False,
        cut_after: int | None = None,
        cache: int = 1 << 40,
        limits: OutputLimits | None = None,
    ) -> AsyncIterator[StagedNode]:
        sshd = make_sshd(options=options)
        known = tmp_path / "known_wire"
        async with Wire(sshd.port, cut_after) as wire:
            known.write_text(sshd.known_hosts_line().replace(str(sshd.port), str(wire.port)) + sshd.known_hosts_line())
            node = replace(sshd.node("n"), port=sshd.port if direct else wire.port)
            settings = sshd.settings(known_hosts=str(known))
            async with Stage(settings, cache=cache, limits=limits) as stage:
                yield StagedNode(sshd, wire, node, stage, settings)

    return make


async def test_round_trip(place: Make, tmp_path: Path) -> None:
    source = hostile(tmp_path / "source")
    async with place() as remote:
        manifest = await remote.stage.send_inputs(remote.node, [Input(str(source), "data")])
        assert remote.held() == manifest.digests.keys() == remote.stage.get_cached_digests("n")
        assert not remote.list_incoming()
        work = await remote.place(manifest)
        assert tree(work / "data") == tree(source)
        fetched = await remote.stage.fetch(remote.node, str(work), ["data"], tmp_path / "into")
    assert not fetched.troubles
    expected = tree(source)
    got = tree(tmp_path / "into" / "data")
    assert got.keys() == expected.keys()
    assert {name: found[2] for name, found in got.items()} == {name: found[2] for name, found in expected.items()}
    assert got[b"run me"][1] & 0o100
    assert os.listdir(tmp_path / "into") == ["data"]


async def test_without_inputs_and_outputs_nothing_is_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def never(*_: object, **__: object) -> None:
        raise AssertionError("a program was started")

    monkeypatch.setattr(asyncio, "create_subprocess_exec", never)
    monkeypatch.setattr("gridtui.ssh.children.start", never)
    nowhere = Node("gone", "127.0.0.1", port=1)
    async with Stage(SshSettings(config="none")) as stage:
        manifest = await stage.send_inputs(nowhere, [])
        assert manifest.text == ""
        assert not (await stage.fetch(nowhere, "/x", [], tmp_path / "into")).names
    assert not (tmp_path / "into").exists()
    assert not (tmp_path / "state").exists()


async def test_content_is_sent_once_under_any_name(place: Make, tmp_path: Path) -> None:
    one = fill(tmp_path / "one", 3 * MB)
    shutil.copy(one, tmp_path / "other name")
    async with place() as remote:
        await remote.stage.send_inputs(remote.node, [Input(str(one), "a")])
        first = remote.wire.there
        assert 3 * MB < first < 4 * MB
        again = await remote.stage.send_inputs(remote.node, [Input(str(one), "a")])
        assert remote.wire.there - first < 2000, "cached inputs need no request"
        renamed = await remote.stage.send_inputs(remote.node, [Input(str(tmp_path / "other name"), "b/c")])
        assert remote.wire.there - first < 100_000
        assert (
            ((await remote.place(renamed)) / "b" / "c").read_bytes()
            == ((await remote.place(again)) / "a").read_bytes()
            == one.read_bytes()
        )
        # a new controller
        known = tmp_path / "known_wire"
        async with Stage(remote.sshd.settings(known_hosts=str(known))) as other:
            before = remote.wire.there
            await other.send_inputs(remote.node, [Input(str(one), "a")])
            assert remote.wire.there - before < 100_000


async def test_concurrent_jobs_share_one_transfer(place: Make, tmp_path: Path) -> None:
    common = fill(tmp_path / "common", 3 * MB)
    own = []
    for number in range(20):
        own.append(tmp_path / f"own{number}")
        own[-1].write_text(f"own {number}")
    async with place() as remote:
        manifests = await asyncio.gather(
            *(remote.stage.send_inputs(remote.node, [Input(str(common), "c"), Input(str(path), "o")]) for path in own)
        )
        assert remote.wire.there < 4 * MB
        assert remote.sshd.logins() == 1
        assert ((await remote.place(manifests[7])) / "o").read_text() == "own 7"


async def test_small_inputs_do_not_wait_for_large_ones(
    place: Make, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("gridtui.jobs.staging.node_cache.LARGE", MB)
    large = fill(tmp_path / "large", 8 * MB)
    small = tmp_path / "small"
    small.write_text("small")
    async with place() as remote:
        await remote.stage.send_inputs(remote.node, [Input("/etc/hostname", "x")])
        waiting = asyncio.create_task(remote.stage.send_inputs(remote.node, [Input(str(large), "l")]))
        share = asyncio.create_task(
            remote.stage.send_inputs(remote.node, [Input(str(large), "l"), Input(str(small), "s")])
        )
        manifest = await remote.stage.send_inputs(remote.node, [Input(str(small), "s")])
        assert ((await remote.place(manifest)) / "s").read_text() == "small"
        await waiting
        await share
        assert remote.wire.there < 9 * MB


async def test_an_input_that_changes_before_it_is_sent(place: Make, tmp_path: Path) -> None:
    path = tmp_path / "a"
    good = tmp_path / "good"
    path.write_text("one")
    good.write_text("good")
    async with place() as remote:
        old = await remote.stage.manifest([Input(str(path), "a"), Input(str(good), "good")])
        fine = await remote.stage.manifest([Input(str(good), "good")])
        path.write_text("two!")
        failing, passing = await asyncio.gather(
            remote.stage.send(remote.node, old), remote.stage.send(remote.node, fine), return_exceptions=True
        )
        assert isinstance(failing, InputError)
        assert "has changed since it was read" in str(failing)
        assert passing is None, "others in the same transfer are not hurt"
        assert not remote.list_incoming()
        for name in remote.held():
            assert hashlib.sha256((remote.objects / name).read_bytes()).hexdigest() == name
        manifest = await remote.stage.send_inputs(remote.node, [Input(str(path), "a")])
        assert ((await remote.place(manifest)) / "a").read_text() == "two!"
        path.unlink()
        with pytest.raises(InputError, match="no such file"):
            await remote.stage.send_inputs(remote.node, [Input(str(path), "a")])


async def test_an_input_that_is_changed_again_and_again(
    place: Make, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "a"
    path.write_text("0")
    count = 0
    async with place() as remote:
        real = remote.stage.manifest

        async def then_changed(inputs: list[Input]) -> Manifest:
            nonlocal count
            found = await real(inputs)
            if count < limit:
                count += 1
                path.write_text(f"change {count}")
            return found

        monkeypatch.setattr(remote.stage, "manifest", then_changed)
        limit = 2
        manifest = await remote.stage.send_inputs(remote.node, [Input(str(path), "a")])
        assert ((await remote.place(manifest)) / "a").read_text() == "change 2"
        path.write_text("once more")
        limit = 100
        with pytest.raises(InputError, match="has changed since it was read, 4 times"):
            await remote.stage.send_inputs(remote.node, [Input(str(path), "a")])


async def test_an_interrupted_transfer_resumes(place: Make, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("gridtui.jobs.staging.node_cache.STALL_TIMEOUT", 3)
    size = 24 * MB
    source = fill(tmp_path / "big", size)
    async with place(cut_after=size // 2) as remote:
        with pytest.raises(SshError):
            await remote.stage.send_inputs(remote.node, [Input(str(source), "big")])
        assert remote.wire.was_cut.is_set()
        assert len(remote.held()) < 2, "a partial file must not enter the cache"
        before = remote.wire.there
        remote.wire.restore()
        manifest = await remote.stage.send_inputs(remote.node, [Input(str(source), "big")])
        assert remote.wire.there - before < size * 3 // 4
        assert ((await remote.place(manifest)) / "big").read_bytes() == source.read_bytes()
        assert not remote.list_incoming()


async def test_damaged_objects_are_sent_again(place: Make, tmp_path: Path) -> None:
    source = fill(tmp_path / "a", MB)
    async with place() as remote:
        manifest = await remote.stage.send_inputs(remote.node, [Input(str(source), "a")])
        (digest,) = manifest.sources
        (remote.objects / digest).chmod(0o600)
        (remote.objects / digest).write_bytes(b"\0" * MB)
        assert (await remote.keep(manifest))[:2] == (66, "an input was damaged in the node's cache\n")
        remote.stage.invalidate_cache("n")
        work = await remote.place(await remote.stage.send_inputs(remote.node, [Input(str(source), "a")]))
        assert (work / "a").read_bytes() == source.read_bytes()
        # the whole cache was deleted
        shutil.rmtree(remote.jobs)
        remote.stage.invalidate_cache("n")
        work = await remote.place(await remote.stage.send_inputs(remote.node, [Input(str(source), "a")]))
        assert (work / "a").read_bytes() == source.read_bytes()


async def test_the_cache_is_bounded_and_the_least_used_goes_first(place: Make, tmp_path: Path) -> None:
    async with place(cache=3 * MB + 16384) as remote:
        manifests = []
        for number in range(3):
            manifests.append(
                await remote.stage.send_inputs(
                    remote.node, [Input(str(fill(tmp_path / f"f{number}", MB - 4096, seed=number)), "x")]
                )
            )
            for digest in manifests[-1].digests:
                os.utime(remote.objects / digest, (time.time() - 7200 + number,) * 2)
        work = await remote.place(manifests[0])  # used just now
        manifests.append(
            await remote.stage.send_inputs(remote.node, [Input(str(fill(tmp_path / "f3", MB, seed=3)), "x")])
        )
        held = remote.held()
        assert manifests[0].digests.keys() <= held
        assert not manifests[1].sources.keys() & held, "least recently used"
        assert manifests[3].digests.keys() <= held
        assert not manifests[1].sources.keys() & remote.stage.get_cached_digests("n"), "and that is known here"
        assert (work / "x").stat().st_size == MB - 4096, "what jobs have is their own"
        # an input larger than the cache is not evicted before use
        last = await remote.stage.send_inputs(remote.node, [Input(str(fill(tmp_path / "f4", 5 * MB, seed=4)), "x")])
        assert ((await remote.place(last)) / "x").stat().st_size == 5 * MB
        back = await remote.stage.send_inputs(remote.node, [Input(str(tmp_path / "f1"), "x")])
        assert ((await remote.place(back)) / "x").stat().st_size == MB - 4096


@pytest.mark.timeout(400)
async def test_ten_thousand_small_files(
    place: Make, tmp_path: Path, record_property: Callable[[str, object], None]
) -> None:
    source = tmp_path / "many"
    for number in range(100):
        (source / f"d{number}").mkdir(parents=True)
        for other in range(100):
            (source / f"d{number}" / f"f{other}").write_text(f"{number} {other}")
    async with place(direct=True) as remote:
        began = time.monotonic()
        manifest = await remote.stage.send_inputs(remote.node, [Input(str(source), "many")])
        record_property("seconds to bring 10,000 files", round(time.monotonic() - began, 2))
        began = time.monotonic()
        work = await remote.place(manifest)
        record_property("seconds to lay them out", round(time.monotonic() - began, 2))
        assert tree(work / "many") == tree(source)
        began = time.monotonic()
        fetched = await remote.stage.fetch(remote.node, str(work), ["many/**"], tmp_path / "into")
        record_property("seconds to fetch them", round(time.monotonic() - began, 2))
        assert len(fetched.names) == 10_000
        assert not fetched.troubles


@pytest.mark.timeout(300)
async def test_a_gigabyte(place: Make, tmp_path: Path, record_property: Callable[[str, object], None]) -> None:
    path = tmp_path / "large"
    with path.open("wb") as stream:
        stream.write(b"begin")
        stream.truncate(1 << 30)
        stream.seek((1 << 30) - 3)
        stream.write(b"end")
    async with place(direct=True) as remote:
        began = time.monotonic()
        manifest = await remote.stage.send_inputs(remote.node, [Input(str(path), "large")])
        record_property("seconds to bring 1 GiB of holes", round(time.monotonic() - began, 2))
        work = await remote.place(manifest)
        found = (work / "large").stat()
        assert found.st_size == 1 << 30
        assert found.st_blocks * 512 < 64 * MB, "holes stay holes"
        with (work / "large").open("rb") as stream:
            assert stream.read(6) == b"begin\0"
            stream.seek(-4, os.SEEK_END)
            assert stream.read() == b"\0end"


async def test_two_concurrent_controllers(place: Make, tmp_path: Path) -> None:
    source = fill(tmp_path / "a", 4 * MB)
    async with place() as remote, Stage(remote.settings, state=tmp_path) as other:
        inputs = [Input(str(source), "a")]
        manifests = await asyncio.gather(
            remote.stage.send_inputs(remote.node, inputs), other.send_inputs(remote.node, inputs)
        )
        assert manifests[0].id == manifests[1].id
        assert (await remote.place(manifests[0]) / "a").read_bytes() == source.read_bytes()
        assert remote.held() == manifests[0].digests.keys()
        assert not remote.list_incoming()


async def test_another_controller_stores_the_same_objects_first(
    place: Make, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    settle = NodeCache._verify

    async def late(self: NodeCache, *words: Any) -> Any:
        await settle(self, *words)  # the other one's
        return await settle(self, *words)

    monkeypatch.setattr(NodeCache, "_verify", late)
    async with place() as remote:
        manifest = await remote.stage.send_inputs(remote.node, [Input(str(fill(tmp_path / "a", 1000)), "a")])
        assert remote.held() == manifest.digests.keys()


def test_an_object_that_another_controller_has_just_moved_stays_whole(tmp_path):
    digest = hashlib.sha256(b"data").hexdigest()
    incoming = tmp_path / "incoming/small"
    incoming.mkdir(parents=True)
    (tmp_path / "objects").mkdir()
    (incoming / digest).write_bytes(b"data")
    # The other one is quicker between our verification and our move.
    overtake = f'xargs() {{ [ "$2" != touch ] || mv {digest} ../../objects; command xargs "$@"; }}\n'
    script = Path(inspect.getfile(NodeCache)).with_name("settle.sh").read_text()
    subprocess.run(["sh", "-c", overtake + script, "sh", incoming, "1000", ""], capture_output=True, check=True)
    assert (tmp_path / "objects" / digest).read_bytes() == b"data"


@pytest.mark.parametrize(
    ("entry", "kept"), [("1,k,0,q.1.0.1", b"old"), ("started/1,k,0,q.1.0.1", b"old"), ("text_command", b"new")]
)
def test_a_full_disk_keeps_the_inputs_of_handed_over_jobs(tmp_path, entry, kept):
    old, new, whole = (hashlib.sha256(content).hexdigest() for content in (b"old", b"new", b"whole"))
    files = {
        f"backlog/q@host/{entry}": b"",
        f"cache/objects/{old}": b"old",
        f"cache/incoming/small/{new}": b"new",
        f"cache/incoming/small/.gridtui-partial/{whole}": b"who",
    }
    for name, content in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_bytes(content)
    cache = tmp_path / "cache"
    an_hour_ago = time.time() - 3600
    os.utime(cache / "objects" / old, (an_hour_ago, an_hour_ago))
    script = Path(inspect.getfile(NodeCache)).with_name("settle.sh")

    verdicts = subprocess.check_output(["sh", script, cache / "incoming/small", "0", "full"], text=True)

    assert [path.read_bytes() for path in cache.rglob("*") if path.is_file()] == [kept]
    assert verdicts == ("" if kept == b"old" else f"ok {new}\ngone {old}\n")


@pytest.mark.parametrize(("status", "tries"), [(2, 2), (24, 2), (1, 1)])
async def test_a_conflict_with_another_controller_is_retried(
    place: Make, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, status: int, tries: int
) -> None:
    move = NodeCache._run_rsync
    moved = []

    async def crossing(self: NodeCache, *words: Any) -> TransferResult:
        done = (
            await move(self, *words)
            if moved
            else TransferResult("n", TransferStatus.FAILED, status, error="no basis file")
        )
        moved.append(done)
        return done

    monkeypatch.setattr(NodeCache, "_run_rsync", crossing)
    async with place() as remote:
        inputs = [Input(str(fill(tmp_path / "a", 1000)), "a")]
        if tries == 1:
            with pytest.raises(StagingError, match="no basis file"):
                await remote.stage.send_inputs(remote.node, inputs)
        else:
            manifest = await remote.stage.send_inputs(remote.node, inputs)
            assert remote.held() == manifest.digests.keys()
    assert len(moved) == tries


async def test_progress_is_reported(place: Make, tmp_path: Path) -> None:
    async with place() as remote:
        manifest = await remote.stage.manifest([Input(str(fill(tmp_path / "a", 12 * MB)), "a")])
        messages: list[str] = []
        await remote.stage._get_cache(remote.node).send(manifest, messages.append)
        assert (messages[0], messages[-1]) == ("copying inputs: 12.0 MB", "verifying inputs: 12.0 MB")
        assert messages[-2].startswith("copying inputs: 12.0 MB of 12.0 MB (100 %), ")


def farms(folder: Path) -> list[Path]:
    return list(folder.glob("gridtui-stage-*"))


def runs(pid: int) -> bool:
    """Return whether a process exists and is not a zombie (proc(5))."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] not in "ZX"
    except FileNotFoundError, ProcessLookupError:
        return False


KILLED = """
import asyncio, sys
from gridtui.jobs.model import Input
from gridtui.jobs.staging import Stage
from gridtui.model import Node
from gridtui.settings import Ssh

async def main(port, user, identity, known, path):
    async with Stage(Ssh(config="none", known_hosts=known)) as stage:
        await stage.bring(Node("n", "127.0.0.1", port=int(port), user=user, identity=identity), [Input(path, "a")])

asyncio.run(main(*sys.argv[1:]))
"""


async def test_a_killed_controller_is_cleaned_up_and_resumed(
    place: Make, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    monkeypatch.setattr(tempfile, "tempdir", None)
    size = 16 * MB
    source = fill(tmp_path / "a", size)
    async with place(cut_after=size // 2) as remote:
        words = [
            str(remote.wire.port),
            remote.sshd.user,
            str(remote.sshd.identity),
            remote.settings.known_hosts,
            str(source),
        ]
        process = await asyncio.create_subprocess_exec(sys.executable, "-c", KILLED, *words)
        await remote.wire.was_cut.wait()
        children = list(descendants(process.pid))[1:]
        assert len(children) >= 2, "a master and rsync"
        process.kill()
        await process.wait()
        remote.wire.restore()
        assert farms(tmp_path)
        before = remote.wire.there
        manifest = await remote.stage.send_inputs(remote.node, [Input(str(source), "a")])
        assert remote.wire.there - before < size * 3 // 4, "what had arrived was sent again"
        assert (await remote.place(manifest) / "a").read_bytes() == source.read_bytes()
        assert not farms(tmp_path)
        assert not [pid for pid in children if runs(pid)]


async def test_missing_rsync(place: Make, tmp_path: Path) -> None:
    tools = tmp_path / "tools"
    tools.mkdir()
    for name in ("sh", "mkdir", "ls", "id", "find", "tr", "head", "xargs"):
        found = shutil.which(name)
        assert found
        (tools / name).symlink_to(found)
    async with place(f"SetEnv PATH={tools}") as remote:
        for work in (
            remote.stage.send_inputs(remote.node, [Input("/etc/hostname", "x")]),
            remote.stage.fetch(remote.node, str(tmp_path), ["*"], tmp_path / "into"),
        ):
            with pytest.raises(
                StagingError, match=r"n: cannot (send inputs|fetch outputs): rsync is not installed"
            ) as caught:
                await work
            assert "rsync" in caught.value.hint


async def test_a_node_that_cannot_be_reached(tmp_path: Path) -> None:
    async with Stage(SshSettings(config="none")) as stage:
        with pytest.raises(SshError, match="refused"):
            await stage.send_inputs(Node("gone", "127.0.0.1", port=1), [Input("/etc/hostname", "x")])


async def test_outputs_of_a_hostile_job(place: Make, tmp_path: Path) -> None:
    secret = tmp_path / "secret"
    secret.mkdir()
    (secret / "key").write_text("secret")
    async with place() as remote:
        work = remote.job()
        (work / "out").mkdir()
        (work / "out" / "good").write_text("good")
        (work / "out" / "good").chmod(0o4755)
        (work / "out" / "inside").symlink_to("good")
        (work / "out" / "file-out").symlink_to(secret / "key")
        (work / "out" / "folder-out").symlink_to(secret)
        (work / "out" / "up").symlink_to("../../../..")
        (work / "linked").symlink_to(secret)
        os.mkfifo(work / "out" / "pipe")
        os.link(work / "out" / "good", work / "out" / "twin")
        for name in (b"-rf", b"#comment", b"; rm", b"$(touch x)", b"a\nb", b"\xff", b"\x1b[2J", b"..\n", b"..\\..\\x"):
            (work / "out" / os.fsdecode(name)).write_bytes(name)
        if os.geteuid() == 0:
            os.mknod(work / "out" / "null", 0o20666, os.makedev(1, 3))
        into = tmp_path / "into"
        fetched = await remote.stage.fetch(
            remote.node, str(work), ["out/*", "out/.*", "linked/*", "linked/key", "nothing*"], into
        )
    got = tree(into)
    assert {
        b"out/good",
        b"out/twin",
        b"out/inside",
        b"out/-rf",
        b"out/#comment",
        b"out/; rm",
        b"out/$(touch x)",
        b"out/a\nb",
        b"out/\xff",
        b"out/\x1b[2J",
        b"out/..\n",
        b"out/..\\..\\x",
    } == got.keys() - {b"out"}
    assert got[b"out/good"][1] == 0o755
    assert not any("secret" in path.read_text(errors="replace") for path in into.rglob("*") if path.is_file())
    assert fetched.ok
    messages = "\n".join(fetched.troubles)
    for skipped in ("pipe", "file-out", "folder-out", "up"):
        assert f"out/{skipped}: " in messages
    assert "\x1b" not in messages


async def test_too_many_outputs_are_bounded(place: Make, tmp_path: Path) -> None:
    async with place(limits=OutputLimits(files=100, bytes=4 * MB)) as remote:
        work = remote.job()
        for number in range(3000):
            (work / f"f{number}").touch()
        fetched = await remote.stage.fetch(remote.node, str(work), ["**"], tmp_path / "into")
        assert len(fetched.names) == 100
        assert "more than 100 files" in fetched.troubles[0]
        fill(remote.job() / "big", 64 * MB)
        fetched = await remote.stage.fetch(
            remote.node, str(remote.jobs / "spool" / "2" / "work"), ["big"], tmp_path / "into"
        )
        assert fetched.names == ()
        assert fetched.troubles == ("big: missing or too large",)
        assert not (tmp_path / "into" / "big").exists()


async def test_unreadable_outputs_are_reported_and_skipped(place: Make, tmp_path: Path) -> None:
    if os.geteuid() == 0:
        pytest.skip("root reads everything")
    async with place() as remote:
        work = remote.job()
        (work / "closed").mkdir()
        (work / "closed").chmod(0)
        (work / "a").write_text("a")
        fetched = await remote.stage.fetch(remote.node, str(work), ["*"], tmp_path / "into")
        (work / "closed").chmod(0o700)
        assert fetched.names == ("a",)
        assert "closed" in fetched.troubles[0]


async def test_a_list_of_outputs_that_breaks_off_is_an_error(
    place: Make, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    killed_find = "find() { printf './a\\0'; return 137; }\n"
    script = killed_find + download.read_node_script("list.sh")
    monkeypatch.setattr(download, "read_node_script", lambda name: script)
    async with place() as remote:
        work = remote.job()
        (work / "a").touch()
        (work / "b").touch()
        with pytest.raises(StagingError, match="the list is incomplete"):
            await remote.stage.fetch(remote.node, str(work), ["*"], tmp_path / "into")


async def test_a_missing_job_directory(place: Make, tmp_path: Path) -> None:
    async with place() as remote:
        with pytest.raises(StagingError, match="the job directory no longer exists"):
            await remote.stage.fetch(remote.node, str(remote.jobs / "spool" / "none"), ["*"], tmp_path / "into")


async def test_many_jobs_write_into_one_folder(place: Make, tmp_path: Path) -> None:
    async with place() as remote:
        works = []
        for number in range(8):
            works.append(remote.job())
            (works[-1] / "own").mkdir()
            (works[-1] / "own" / f"f{number}").write_text(str(number))
            (works[-1] / "same").write_text(f"{number}" * 100_000)
        into = tmp_path / "into"
        all_ = await asyncio.gather(*(remote.stage.fetch(remote.node, str(work), ["**"], into) for work in works))
        assert [fetched.names for fetched in all_] == [(f"own/f{number}", "same") for number in range(8)]
        assert sorted(path.name for path in (into / "own").iterdir()) == [f"f{number}" for number in range(8)]
        same = (into / "same").read_text()
        assert len(same) == 100_000 and len(set(same)) == 1
        assert {path.name for path in into.iterdir()} == {"own", "same"}
        assert remote.sshd.logins() == 1, "sessions stay under MaxSessions, on one login"


async def test_an_interrupted_fetch_resumes(place: Make, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    # an idle sender detects a lost connection only through keepalives
    fixed = [pair for pair in system._FIXED if not pair[0].startswith("ServerAlive")]
    monkeypatch.setattr(system, "_FIXED", [*fixed, ("ServerAliveInterval", "1"), ("ServerAliveCountMax", "3")])
    async with place() as remote:
        work = remote.job()
        big = fill(work / "big", 24 * MB)
        (work / "small").write_text("small")
        into = tmp_path / "into"
        remote.wire.cut_here_after = remote.wire.here + 12 * MB
        with pytest.raises(SshError):
            await remote.stage.fetch(remote.node, str(work), ["*"], into)
        before = remote.wire.here
        assert not (into / "big").exists()
        remote.wire.restore()
        fetched = await remote.stage.fetch(remote.node, str(work), ["*"], into)
        assert fetched.names == ("big", "small")
        assert remote.wire.here - before < 18 * MB, "what had come was fetched again"
        assert (into / "big").read_bytes() == big.read_bytes()
        assert {path.name for path in into.iterdir()} == {"big", "small"}


async def test_an_idle_connection_is_closed(place: Make, tmp_path: Path) -> None:
    async with place() as remote:
        remote.stage._sessions._idle = 0.1
        await remote.stage.send_inputs(remote.node, [Input("/etc/hostname", "x")])
        (process,) = remote.stage._sessions._masters._processes
        await process.wait()
        (tmp_path / "a").write_text("a")
        await remote.stage.send_inputs(remote.node, [Input(str(tmp_path / "a"), "x")])
        assert remote.sshd.logins() == 2
