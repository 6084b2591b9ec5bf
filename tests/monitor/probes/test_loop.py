"""The real loop in real shells.

It agrees with the tools of this machine, leaves nothing behind, and is not stopped by what it finds.
"""

from __future__ import annotations

import os
import re
import socket
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from gridtui.model import Obstacle, Sample, Unsupported
from gridtui.monitor.probes import COMMAND, Block, Decoder, Sampler, Tier, new_nonce, script
from gridtui.monitor.probes.catalogue import PROBES
from gridtui.monitor.probes.filesystems import FileSystem, find_unmeasured
from gridtui.monitor.probes.oom import OomKills
from gridtui.monitor.probes.probe import SKIPPED
from tests.programs import need
from tests.waiting import until

SHELLS = [
    pytest.param(tuple(shell.split()), id=shell)
    for shell in ("dash", "busybox sh", "bash", "bash --posix", "ksh", "mksh", "yash")
]
LOGIN_SHELLS = ["sh", "bash", "zsh", "fish", "csh", "tcsh"]
LOOP = 'IFS= read -r s; eval "$s"'
assert f"exec /bin/sh -c '{LOOP}'" == COMMAND


class Node:
    """A loop that runs here."""

    def __init__(
        self, process: subprocess.Popen[bytes], change: Callable[[bytes], bytes], skip: frozenset[str], counters=None
    ) -> None:
        self.process = process
        self.decoder = Decoder(nonce := new_nonce())
        self.reading = Sampler("here", counters)
        self.write(change(script(nonce, skip, self.reading.findings)))

    def write(self, data: bytes) -> None:
        assert self.process.stdin is not None
        self.process.stdin.write(data)
        self.process.stdin.flush()

    def block(self, tier: Tier) -> tuple[Block, float]:
        assert self.process.stdout is not None
        sent = time.time()
        self.write(self.decoder.tick(tier))
        while True:
            data = os.read(self.process.stdout.fileno(), 1 << 16)
            assert data, "the loop ended"
            for block in self.decoder.feed(data):
                return block, sent

    def ask(self, tier: Tier = Tier.FAST) -> Sample:
        block, sent = self.block(tier)
        return self.reading.sample(block, time.time(), sent)


@contextmanager
def node(
    *command: str,
    change: Callable[[bytes], bytes] = bytes,
    skip: frozenset[str] = frozenset(),
    env: dict[str, str] | None = None,
    counters=None,
) -> Iterator[Node]:
    process = subprocess.Popen(
        command or ("sh", "-c", LOOP), stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE, env=env
    )
    try:
        yield Node(process, change, skip, counters)
    finally:
        out, err = process.communicate(timeout=10)
        assert (out, err, process.returncode) == (b"", b"", 0)


def say(*command: str) -> str:
    return subprocess.run(command, capture_output=True, text=True, check=True, env={**os.environ, "LC_ALL": "C"}).stdout


@pytest.mark.parametrize("shell", SHELLS)
def test_values_agree_with_the_tools_of_this_machine(shell: tuple[str, ...]) -> None:
    with node(*shell, "-c", LOOP) as here:
        start = here.ask(Tier.SLOW).metrics["uptime"]
        while _uptime() < start + 0.1:
            pass  # rates need the uptime to move: it has steps of 10 ms
        before = _loads()
        sample = here.ask(Tier.SLOW)
        metrics = sample.metrics
        parts = sample.parts
        free = dict(
            zip(
                ["total", "used", "free", "shared", "cache", "available"],
                map(int, say("free", "-b").splitlines()[1].split()[1:]),
                strict=False,
            )
        )
        swap = [int(word) for word in say("free", "-b").splitlines()[2].split()[1:]]
        cpus = int(say("nproc", "--all"))
        after = _loads()
        table = [
            line.split()
            for line in say("df", "-P", "-k", *[item.mount for item in parts["filesystems"]]).splitlines()[1:]
        ]
        uptime = _uptime()

    assert metrics["mem.total"] == free["total"]
    assert metrics["mem.free"] == pytest.approx(free["available"], abs=free["total"] * 0.02)
    assert metrics["mem.used"] == pytest.approx(free["total"] - free["available"], abs=free["total"] * 0.02)
    assert [metrics["swap.total"], metrics["swap.used"]] == pytest.approx(swap[:2], rel=0.02)
    assert parts["cpu"].count == cpus
    for name, bounds in zip(("load", "load5", "load15"), zip(before, after, strict=True), strict=True):
        assert min(bounds) <= metrics[name] <= max(bounds)
    assert metrics["uptime"] == pytest.approx(uptime, abs=2)
    assert sample.boot_id == Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    for item, row in zip(parts["filesystems"], table, strict=True):
        assert item.size // 1024 == int(row[1])
        assert item.free / 1024 == pytest.approx(int(row[3]), rel=0.01)
        assert item.percent == pytest.approx(int(row[4].rstrip("%")), abs=1.1)  # df rounds up
    assert abs(metrics["clock"]) <= parts["clock"].error + 0.02
    assert 0 <= metrics["cpu"] <= 100
    assert {"net.rx", "disk.read"} <= set(metrics) or not list(Path("/sys/class/net").glob("*/device"))


def _loads() -> list[float]:
    return [float(number) for number in re.findall(r"\d+\.\d+", say("uptime").partition("load average:")[2])]


def _uptime() -> float:
    return float(Path("/proc/uptime").read_text().split()[0])


@pytest.mark.parametrize("shell", SHELLS)
def test_nothing_stays_behind_when_the_input_ends(shell: tuple[str, ...]) -> None:
    with node(*shell, "-c", LOOP) as here:
        here.ask(Tier.SLOW)
        pid = here.process.pid
        assert here.process.stdin is not None
        here.process.stdin.close()
        assert here.process.wait(timeout=5) == 0
        here.process.stdin = None
    assert not Path(f"/proc/{pid}").exists()
    children = [path for path in Path("/proc").glob("[0-9]*/stat") if _parent(path) == pid]
    assert not children


def _parent(stat: Path) -> int:
    try:
        return int(stat.read_text().rpartition(")")[2].split()[1])
    except OSError, IndexError:
        return 0


@pytest.mark.parametrize("shell", LOGIN_SHELLS)
def test_the_command_means_the_same_in_every_login_shell(shell: str) -> None:
    flags = ["-f"] if shell in ("csh", "tcsh") else []
    with node(shell, *flags, "-c", COMMAND) as here:
        assert here.ask(Tier.FAST).metrics["load"] >= 0


def test_the_loop_reads_no_further_than_its_line_from_a_socket() -> None:
    near, far = socket.socketpair()
    with near, far:
        process: subprocess.Popen[bytes] = subprocess.Popen(
            ["sh", "-c", LOOP], stdin=far.fileno(), stdout=subprocess.PIPE
        )
        decoder = Decoder(nonce := new_nonce())
        near.sendall(script(nonce) + decoder.tick(Tier.FAST) + decoder.tick(Tier.GPU) + decoder.tick(Tier.FAST))
        near.shutdown(socket.SHUT_WR)
        out, _ = process.communicate(timeout=10)
    assert [block.number for block in decoder.feed(out)] == [1, 2, 3]


def test_a_hostile_environment_changes_nothing() -> None:
    env = {
        "PATH": os.environ["PATH"],
        "LC_ALL": "tr_TR.UTF-8",
        "LANG": "ar_EG.UTF-8",
        "IFS": "0123456789",
        "ENV": "/dev/stdin",
        "CDPATH": "/tmp",
        "POSIXLY_CORRECT": "1",
        "BLOCK_SIZE": "1M",
        "GREP_OPTIONS": "--color=always",
        "fast_files": "/etc/passwd",
        "nonce": "evil",
        "time_limit": "false",
        "has_answered": "1",
        "block_format": "%s",
        "mount_table": "x",
    }
    with node(env=env) as here:
        assert "devices" in here.block(Tier.FAST)[0].sections
        sample = here.ask(Tier.SLOW)
    assert isinstance(sample.parts["filesystems"], tuple)
    assert sample.metrics["mem.total"] > 0


def test_the_interrupts_of_a_large_machine_are_left_out(tmp_path: Path) -> None:
    stat = tmp_path / "stat"
    stat.write_text(
        "cpu  1 2 3 4 5 6 7 8 0 0\ncpu0 1 2 3 4 5 6 7 8 0 0\nintr 99" + " 0" * 30000 + "\nctxt 1\nsoftirq 5 5 5\n"
    )
    with node(change=lambda text: text.replace(b"/proc/stat", bytes(stat))) as here:
        block, _ = here.block(Tier.FAST)
    assert block.size < 10000
    assert b"intr" not in block.sections["fast"]
    assert b"\nctxt 1\n" in block.sections["fast"]


def test_thousands_of_virtual_devices_are_left_out(tmp_path: Path) -> None:
    disks = tmp_path / "diskstats"
    nets = tmp_path / "dev"
    disks.write_text(
        "".join(f" 253 {n} {name}{n} 1 0 1 1 1 0 1 1 0 1 1\n" for name in ("dm-", "loop", "ram") for n in range(2000))
        + " 8 0 sda 1 0 10 1 1 0 20 1 0 30 1\n"
    )
    nets.write_text(
        "Inter-|\n face |\n" + "".join(f"veth{n:x}: {' 1' * 16}\n" for n in range(4000)) + f"  eth0: {' 1' * 16}\n"
    )
    with node(change=replaced((b"/proc/diskstats", bytes(disks)), (b"/proc/net/dev", bytes(nets)))) as here:
        block, _ = here.block(Tier.FAST)
    assert block.size < 10000
    assert b" sda " in block.sections["fast"]
    assert b"eth0:" in block.sections["fast"]
    assert b"veth" not in block.sections["fast"]


def test_a_hung_probe_can_be_skipped() -> None:
    with node(skip=frozenset({"filesystems", "gpus"})) as here:
        block, sent = here.block(Tier.SLOW)
        sample = here.reading.sample(block, time.time(), sent)
    assert not {"filesystems", "gpus.nvidia"} & set(block.sections)
    assert sample.parts["filesystems"] == Unsupported("skipped", obstacle=Obstacle.SKIPPED)
    assert "disk" not in sample.metrics
    assert "users.who" in block.sections


def mounts(tmp_path: Path, *rows: tuple[str, str, str]) -> Callable[[bytes], bytes]:
    """A mount table of (device, mount point, type) in place of the real one; the mount points are plain folders."""
    table = tmp_path / "mountinfo"
    lines = [
        f"{20 + number} 1 {device} / {_escaped(mount)} rw,relatime shared:1 - {kind} /dev/x rw\n"
        for number, (device, mount, kind) in enumerate(rows)
    ]
    table.write_text("".join(lines))
    return lambda text: text.replace(b"/proc/self/mountinfo", bytes(table))


def _escaped(name: str) -> str:
    return "".join(f"\\{ord(char):03o}" if char in " \t\n\\#" else char for char in name)


@pytest.mark.parametrize("shell", SHELLS)
def test_mount_points_with_any_name_are_safe(shell: tuple[str, ...], tmp_path: Path) -> None:
    trap = tmp_path / "trap"
    names = [
        "a b",
        "tab\there",
        "new\nline 4096 1 1 1 1 1 /",
        "back\\slash\\040",
        "-rf",
        f"$(touch {trap.name})",
        "`id`",
        "'q'\"",
        "*",
        "ü#;&|<>",
        "%s%n",
    ]
    for name in names:
        (tmp_path / name).mkdir()
    rows = [(f"8:{number}", str(tmp_path / name), "ext4") for number, name in enumerate(names)]
    with node(*shell, "-c", LOOP, change=mounts(tmp_path, *rows)) as here:
        first = here.ask(Tier.SLOW)
        again = here.ask(Tier.SLOW)
    found = first.parts["filesystems"]
    assert [item.device for item in found] == [device for device, _, _ in rows]
    assert found[0].mount == str(tmp_path / "a b")
    assert "\n" not in found[2].mount
    assert [item.mount for item in again.parts["filesystems"]] == [item.mount for item in found]
    assert not trap.exists() and not Path(trap.name).exists()


def test_only_local_file_systems_that_cannot_hang_are_queried(tmp_path: Path) -> None:
    for name in ("root", "nfs/local", "late/below", "auto/usb", "auto2", "data", "again", "fuse", "nfsx", "files"):
        (tmp_path / name).mkdir(parents=True)
    (tmp_path / "hosts").touch()

    def at(name: str) -> str:
        return str(tmp_path / name)

    rows = [
        ("8:1", at("root"), "ext4"),
        ("0:50", at("nfs"), "nfs4"),
        ("8:2", at("nfs/local"), "ext4"),  # below a network mount
        ("8:3", at("late/below"), "xfs"),
        ("0:51", at("late"), "cifs"),  # mounted over it later
        ("0:52", at("auto"), "autofs"),
        ("8:4", at("auto/usb"), "vfat"),  # walking there triggers the automounter
        ("0:53", at("auto2"), "autofs"),
        ("8:5", at("auto2"), "vfat"),  # mounted by the automounter on its own point: systemd's /boot
        ("8:6", at("data"), "btrfs"),
        ("8:6", at("again"), "btrfs"),  # the same device again
        ("0:54", at("fuse"), "fuse.sshfs"),
        ("0:55", at("files"), "tmpfs"),  # the administrator's
        ("0:57", "/dev/shm", "tmpfs"),  # the system's
        ("8:7", at("nfsx"), "ext4"),  # begins like a network mount, is none
        ("8:8", at("hosts"), "ext4"),  # a file, as containers have them
        ("0:56", at("gone"), "lustre"),
        ("8:9", at("gone/x"), "ext4"),
    ]
    with node(change=mounts(tmp_path, *rows)) as here:
        found = here.ask(Tier.SLOW).parts["filesystems"]
    assert [Path(item.mount).name for item in found] == ["root", "auto2", "data", "files", "nfsx"]


@pytest.mark.parametrize("shell", SHELLS)
def test_mounts_out_of_reach_are_named(shell: tuple[str, ...], tmp_path: Path) -> None:
    (tmp_path / "home").mkdir(mode=0)
    (tmp_path / "open").mkdir()
    (tmp_path / "hosts").touch()
    rows = [
        ("8:1", "home/bound", "ext4"),  # measured at its other mount point
        ("8:1", "open", "ext4"),
        ("8:2", "home/my data", "xfs"),
        ("0:50", "home/docker/overlay2/1/merged", "overlay"),
        ("0:51", "home/docker/zfs/graph/1", "zfs"),
        ("0:53", "home/memory", "tmpfs"),
        ("0:54", "home/docker/containers/1/mounts/shm", "tmpfs"),
        ("0:55", "home/kubelet/pods/1/volumes/kubernetes.io~projected/token", "tmpfs"),
        ("8:3", "home/key", "ext4"),  # files of a container's host
        ("8:3", "hosts", "ext4"),
        ("8:4", "covered", "ext4"),
        ("0:52", "nfs", "nfs4"),
        ("8:5", "nfs/scratch", "ext4"),
    ]
    table = mounts(tmp_path, *((device, str(tmp_path / name), kind) for device, name, kind in rows))
    without_rights = ("setpriv", "--bounding-set=-all", "--inh-caps=-all") * (os.geteuid() == 0)
    with node(*without_rights, *shell, "-c", LOOP, change=table) as here:
        parts = here.ask(Tier.SLOW).parts
    points = find_unmeasured(parts["queries"].mounts, parts["filesystems"])
    assert [Path(point).name for point in points] == ["my data", "memory", "scratch"]


def test_a_changed_mount_table_is_noticed(tmp_path: Path) -> None:
    (tmp_path / "one").mkdir()
    (tmp_path / "two").mkdir()
    one = ("8:1", str(tmp_path / "one"), "ext4")
    two = ("8:2", str(tmp_path / "two"), "xfs")
    with node(change=mounts(tmp_path, one)) as here:
        before = here.ask(Tier.SLOW).parts["filesystems"]
        mounts(tmp_path, one, two)
        after = here.ask(Tier.SLOW).parts["filesystems"]
    assert [item.type for item in before] == ["ext4"]
    assert [item.type for item in after] == ["ext4", "xfs"]
    assert all(isinstance(item, FileSystem) for item in after)


def replaced(*pairs: tuple[bytes, bytes]) -> Callable[[bytes], bytes]:
    """The loop with other paths: what it would find there."""

    def change(text: bytes) -> bytes:
        for old, new in pairs:
            assert old in text
            text = text.replace(old, new)
        return text

    return change


def first_in_path(folder: Path) -> Callable[[bytes], bytes]:
    return replaced((b"PATH=/usr/sbin", b"PATH=" + bytes(folder) + b":/usr/sbin"))


def program(folder: Path, name: str, text: str) -> None:
    path = folder / name
    path.write_text(f"#!/bin/sh\n{text}\n")
    path.chmod(0o755)


def test_programs_that_hang_are_ended_and_their_children_too(tmp_path: Path) -> None:
    program(tmp_path, "nvidia-smi", f"echo $$ >{tmp_path}/pid; exec sleep 60")
    hurried = replaced((b"NVIDIA_TIMEOUT=30", b"NVIDIA_TIMEOUT=0.2"))
    with node(change=lambda text: hurried(first_in_path(tmp_path)(text))) as here:
        sample = here.ask(Tier.GPU)
    assert sample.metrics["gpu.state"] == 2
    until(lambda: not Path(f"/proc/{(tmp_path / 'pid').read_text().strip()}/cwd").exists())


@pytest.mark.parametrize("shell", SHELLS)
@pytest.mark.parametrize("skip", [frozenset(), frozenset({"filesystems"})])
def test_a_network_home_is_found_and_tested(tmp_path, shell, skip):
    table = tmp_path / "mountinfo"
    table.write_text(
        "1 0 8:1 / / rw - ext4 /dev/a rw\n"
        f"2 1 0:9 / {Path.cwd().parent} rw shared:1 - nfs4 nas:/export rw,clientaddr=192.0.2.1,addr=192.0.2.9\n"
        f"3 1 0:8 / {Path.cwd()}2 rw - cifs //other/share rw\n"
    )
    program(tmp_path, "stat", f"[ $# != 2 ] || while [ -e {table} ]; do sleep 0.05; done")
    change = replaced((b"/proc/self/mountinfo", bytes(table)), (b"HOME_HANG_SECONDS=5", b"HOME_HANG_SECONDS=0"))
    with node(*shell, "-c", LOOP, change=lambda text: change(first_in_path(tmp_path)(text)), skip=skip) as here:
        homes = [here.ask(Tier.SLOW).parts["queries"].home for _ in range(3)]
        table.unlink()
    assert homes == [(str(Path.cwd().parent), "nas:/export", "192.0.2.9", hangs) for hangs in (False, False, True)]


def test_a_program_that_reads_its_input_cannot_eat_ticks(tmp_path: Path) -> None:
    program(tmp_path, "nvidia-smi", "cat")
    with node(change=first_in_path(tmp_path)) as here:
        here.write(here.decoder.tick(Tier.GPU) + here.decoder.tick(Tier.SLOW) + here.decoder.tick(Tier.FAST))
        assert here.process.stdout is not None
        numbers: list[int] = []
        while here.decoder.waiting:
            numbers += [block.number for block in here.decoder.feed(os.read(here.process.stdout.fileno(), 1 << 16))]
    assert numbers == [1, 2, 3]


def test_temperatures_are_found_in_sys(tmp_path: Path) -> None:
    for folder, files in {
        "hwmon/hwmon3": {"name": "k10temp", "temp1_input": "61125"},
        "thermal/thermal_zone0": {"type": "cpu", "temp": "52000"},
    }.items():
        (tmp_path / folder).mkdir(parents=True)
        for name, text in files.items():
            (tmp_path / folder / name).write_text(text + "\n")
    root = bytes(tmp_path)
    with node(
        change=lambda text: text.replace(b"/sys/class/hwmon", root + b"/hwmon").replace(
            b"/sys/class/thermal", root + b"/thermal"
        )
    ) as here:
        block, sent = here.block(Tier.SLOW)
    moved = {name: text.replace(root, b"/sys/class") for name, text in block.sections.items()}
    sample = Sampler("here").sample(Block(1, Tier.SLOW, moved), time.time(), sent)
    assert [(item.sensor, item.celsius) for item in sample.parts["temperatures"]] == [
        ("k10temp temp1", 61.125),
        ("cpu", 52.0),
    ]


def test_the_pipes_of_logind_do_not_block(tmp_path: Path) -> None:
    (tmp_path / "1").write_text("USER=alice\nTTY=pts/0\nCLASS=user\nSTATE=active\n")
    os.mkfifo(tmp_path / "1.ref")
    with node(change=replaced((b"/run/systemd/sessions", bytes(tmp_path)), (b"/run/utmp", b"/none"))) as here:
        block, _ = here.block(Tier.SLOW)
    assert b"USER=alice" in block.sections["users.sessions"]
    assert b".ref" not in block.sections["users.sessions"]


@pytest.mark.parametrize(("files", "words"), [([], b"ok"), (["run/reboot-required"], b"file\nok")])
def test_a_required_reboot_is_seen(tmp_path: Path, files: list[str], words: bytes) -> None:
    for name in files:
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).touch()
    root = bytes(tmp_path)
    moved = replaced(
        (b"/run/reboot-required", root + b"/run/reboot-required"),
        (b"/var" + root, root),
        (b"/lib/modules", root + b"/modules"),
    )
    with node(change=moved) as here:
        assert here.block(Tier.SLOW)[0].sections["reboot"] == words


@pytest.mark.parametrize("there", [True, False])
def test_the_report_of_intrusion_detection_is_read(tmp_path: Path, there: bool) -> None:
    file = tmp_path / "status"
    if there:
        file.write_text(f"schema=1\ntime={int(time.time()) - 5}\nbans=2\nend=1\n")
    with node(change=replaced((b"/var/lib/gridtui/ids/status", bytes(file)))) as here:
        block, sent = here.block(Tier.SLOW)
    sample = Sampler("here").sample(block, time.time(), sent)
    assert sample.metrics.get("ids.bans") == (2.0 if there else None)
    assert ("ids.age" in sample.metrics) == there
    if there:
        assert 4 <= sample.metrics["ids.age"] < 60


def test_a_fast_answer_is_one_process_and_one_write(tmp_path: Path) -> None:
    need("strace")
    trace = tmp_path / "trace"
    with node("strace", "-f", "-qq", "-e", "trace=execve,write", "-o", str(trace), "dash", "-c", LOOP) as here:
        for _ in range(3):
            here.ask(Tier.FAST)
    later = trace.read_text().split("execve(")[-2:]
    assert all("/proc/uptime" in part for part in later)
    assert "".join(later).count('write(1, "@') == 2


@pytest.mark.parametrize("modes", [("ro", "rw", "rw"), ("rw", "ro", "rw"), ("ro", "ro", "rw")])
def test_a_read_only_mount_does_not_hide_a_writable_one(tmp_path: Path, modes: tuple[str, ...]) -> None:
    points = ("/", "/var", "/usr")
    table = tmp_path / "mountinfo"
    table.write_text(
        "".join(f"2 1 0:33 /@ {at} {mode} - btrfs /dev/x rw\n" for at, mode in zip(points, modes, strict=True))
    )
    with node(change=replaced((b"/proc/self/mountinfo", bytes(table)))) as here:
        sample = here.ask(Tier.SLOW)
    (found,) = sample.parts["filesystems"]
    assert (found.mount, found.percent) == (points[modes.index("rw")], sample.metrics["disk"])


@pytest.mark.parametrize("shell", SHELLS)
@pytest.mark.parametrize(
    ("lxcfs", "tasks", "load", "memory"),
    [("/var/lib/lxcfs", 99999, 40, 40), ("/proc/stat", 99999, None, 90), ("/proc/stat", 20, 40, 90)],
    ids=["host", "container", "container with its own load"],
)
def test_load_and_zfs_cache_count_only_where_they_belong(
    shell: tuple[str, ...], tmp_path: Path, lxcfs: str, tasks: int, load: int | None, memory: int
) -> None:
    arc = {"hits": 7, "c_min": 100 << 10, "size": 600 << 10, "l2_size": 1 << 40}
    files = {
        "/proc/self/mountinfo": f"2 1 0:40 /proc/stat {lxcfs} rw - fuse.lxcfs lxcfs rw\n",
        "/proc/loadavg": f"40.00 40.00 40.00 2/{tasks} 5\n",
        "/proc/meminfo": "MemTotal: 1000 kB\nMemFree: 50 kB\nMemAvailable: 100 kB\n",
        "/proc/spl/kstat/zfs/arcstats": "".join(f"{name:31} 4    {value}\n" for name, value in arc.items()),
    }
    for path, text in files.items():
        (tmp_path / Path(path).name).write_text(text)
    moved = replaced(*((path.encode(), bytes(tmp_path / Path(path).name)) for path in files))
    with node(*shell, "-c", LOOP, change=moved) as here:
        assert b"l2_size" not in here.block(Tier.FAST)[0].sections["fast"]
        metrics = here.ask().metrics
    assert (metrics.get("load"), "load.cpu" in metrics, metrics["mem"]) == (load, bool(load), memory)
    assert "psi.cpu" not in metrics or lxcfs == "/var/lib/lxcfs"


def test_a_virtual_function_is_counted_by_its_master(tmp_path: Path) -> None:
    for name in ("eth0/device", "vf/device", "vf/master/device", "bonded/device", "bonded/master"):
        (tmp_path / name).mkdir(parents=True)
    with node(change=replaced((b"/sys/class/net", bytes(tmp_path)))) as here:
        assert re.findall(rb"net (.*)", here.block(Tier.FAST)[0].sections["devices"]) == [b"bonded", b"eth0"]


@pytest.mark.parametrize("dd", ["", "dd bs=7 count=1 of=/dev/stdout", "missing"])
def test_the_loop_arrives_whole_however_much_dd_reads(dd: str) -> None:
    with node(change=lambda text: re.sub(rb"dd bs=\S+ count=1", dd.encode(), text) if dd else text) as here:
        assert "disk" in here.ask(Tier.SLOW).metrics


def test_a_loop_that_arrives_in_two_parts_is_not_read_byte_by_byte(tmp_path: Path) -> None:
    need("strace")
    trace = tmp_path / "trace"
    text = script(new_nonce())
    window = 24576  # that of Dropbear
    command = ["strace", "-f", "-qq", "-e", "trace=read", "-o", str(trace), "dash", "-c", LOOP]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0) as process:
        assert process.stdin is not None
        process.stdin.write(text[:window])
        until(lambda: trace.exists() and '"nonce=' in trace.read_text())
        out, _ = process.communicate(text[window:] + b"1 fast\n", timeout=30)
    assert out.endswith(b" end 1\n")
    assert trace.read_text().count("read(0,") < 1000


class Checks:
    """Runs one loop after the other, as `check` does, on made-up files. Its programs note their calls."""

    def __init__(self, folder: Path, shell: tuple[str, ...], *paths: str) -> None:
        self.folder = folder
        self.shell = shell
        self.counters = None
        self.change = replaced(
            (b"PATH=/usr/sbin", b"PATH=" + bytes(folder) + b":/usr/sbin"),
            *((path.encode(), bytes(folder / Path(path).name)) for path in paths),
        )

    def run(self, part: str):
        (calls := self.folder / "calls").write_text("")
        with node(*self.shell, "-c", LOOP, change=self.change, counters=self.counters) as here:
            value = here.ask(Tier.SLOW).parts[part]
        self.counters = here.reading.counters()
        return value, calls.read_text().split()


def set_age(path: Path, seconds: float) -> None:
    os.utime(path, (time.time() - seconds,) * 2, follow_symlinks=False)


ORDINARY_SHELLS = [shell for shell in SHELLS if "busybox" not in shell.id]  # it prefers its own programs


@pytest.mark.parametrize("shell", ORDINARY_SHELLS)
def test_the_package_database_is_searched_again_after_a_change(shell: tuple[str, ...], tmp_path: Path) -> None:
    checks = Checks(tmp_path, shell, "/var/lib/dpkg/status")
    status = tmp_path / "status"
    program(tmp_path, "apt-get", "")
    program(
        tmp_path,
        "grep",
        f'case "$*" in *dpkg*) exit 1;; *Status*) echo grep >>{tmp_path}/calls;; esac; exec /bin/grep "$@"',
    )
    for state, age, broken, searches in [
        ("installed", 90, (), [True, False]),
        ("unpacked", 60, ("vim",), [True, True]),
        ("installed", -60, (), [True, True]),  # a further change could have the same time
    ]:
        status.write_text(f"Package: vim\nStatus: install ok {state}\n")
        times = f"s/%Y/1700000000/; s/%Z/{time.time() - age:.0f}/"  # as after `cp -p`
        program(tmp_path, "stat", f'[ "$1" = -L ] || exec /bin/stat "$@"; echo "$3" | sed "{times}"')
        results = [checks.run("packages") for _ in searches]
        assert [(value.broken, bool(calls)) for value, calls in results] == [(broken, was) for was in searches]


@pytest.mark.parametrize("shell", ORDINARY_SHELLS)
def test_dpkg_is_also_searched_beside_dnf(shell: tuple[str, ...], tmp_path: Path) -> None:
    checks = Checks(tmp_path, shell, "/var/lib/dpkg/status")
    checks.change = lambda text, change=checks.change: change(text).replace(b"-v apt-get", b"-v apt-not")
    program(tmp_path, "dnf", "")
    program(tmp_path, "grep", 'case "$*" in -q*) exit 1;; esac; exec /bin/grep "$@"')
    (tmp_path / "status").write_text("Package: vim\nStatus: install reinstreq half-installed\n")
    value, _ = checks.run("packages")
    assert (value.manager, value.broken) == ("dnf", ("vim",))


@pytest.mark.parametrize("shell", ORDINARY_SHELLS)
def test_systemd_is_asked_about_a_start_until_it_was_no_restart(shell: tuple[str, ...], tmp_path: Path) -> None:
    checks = Checks(tmp_path, shell, "/run/systemd/units")
    checks.change = lambda text, change=checks.change: change(text).replace(
        b"-d /run/systemd/system", b"-d /" + b" " * 18
    )
    (tmp_path / "units").mkdir()
    reply = (
        f"for i; do case $i in *.service) echo $i >>{tmp_path}/calls; "
        f'printf "Id=$i\\n"; cat {tmp_path}/state;; esac; done'
    )
    program(tmp_path, "systemctl", reply)

    def start(name: str, age: float, restarts: int) -> None:
        (link := tmp_path / f"units/invocation:{name}.service").symlink_to("0" * 32)
        set_age(link, age)
        (tmp_path / "state").write_text(f"NRestarts={restarts}\nActiveState=active\n\n")

    start("old", 400, 0)
    start("new", 60, 0)
    assert [checks.run("restarts")[1] for _ in range(2)] == [["new.service"], []]
    start("looping", 0, 3)
    for _ in range(2):
        assert checks.run("restarts")[0]["units.restarts"]["looping.service"].value == 3
    (tmp_path / "state").write_text("NRestarts=0\nActiveState=active\n\n")  # a restart by hand
    set_age(tmp_path / "units/invocation:looping.service", 30)
    for _ in range(2):
        assert checks.run("restarts")[0]["units.restarts"]["looping.service"].value == 0


@pytest.mark.parametrize("shell", ORDINARY_SHELLS)
def test_cgroups_are_searched_again_after_a_kill(shell: tuple[str, ...], tmp_path: Path) -> None:
    checks = Checks(tmp_path, shell, "/proc/vmstat", "/tmp/gridtui-oom-")
    checks.change = lambda text, change=checks.change: change(text).replace(b"CGROUP=/sys/fs", b"CGROUP=/none/fs")
    program(tmp_path, "find", f"echo find >>{tmp_path}/calls; cat {tmp_path}/rows")
    job = "/sys/fs/cgroup/gridtui-1/memory.events"
    for total, rows, by_jobs, searches in [
        (0, "", 0, [0]),
        (1, "/sys/fs/cgroup/user.slice/memory.events:oom_kill 1\n", 0, [1, 0]),
        (2, f"{job}:oom 1\n{job}:oom_kill 1\n", 1, [1, 1]),
    ]:
        (tmp_path / "vmstat").write_text(f"oom_kill {total}\n")
        (tmp_path / "rows").write_text(rows)
        results = [checks.run("oom") for _ in searches]
        assert [(value, len(calls)) for value, calls in results] == [(OomKills(total, by_jobs), n) for n in searches]


def test_the_findings_of_a_node_are_no_commands() -> None:
    assert b"reboot now" not in script("0" * 32, findings="KO=;reboot now KP= KR=")


def test_no_probe_swallows_the_section_of_the_next() -> None:
    with node("sh", "-c", LOOP) as here:
        parts = here.ask(Tier.SLOW).parts
    assert [probe.name for probe in PROBES if probe.sections and parts.get(probe.name) is SKIPPED] == []
