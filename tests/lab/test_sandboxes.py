"""Isolation at every level, as the grid user on a hardened node and as root.

docs/reference/placement.md summarises the table `WORKS`.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, nullcontext

import pytest

from gridtui.jobs.model import Mount, Needs, Sandbox, SandboxLevel

from .lab import Lab
from .plays import ROOT, play
from .sandboxes import IMAGE, MAKE_IMAGE, Place

pytestmark = pytest.mark.timeout(240)

# Targets on the node: services on loopback, an abstract socket and a socket in /run, another user's file in /tmp, a
# setuid program, another job's directory, and a process with a secret in its environment.
SERVICE = r"""
import os, socket, sys
os.chdir("/")
sockets = []
for family, address in (
    (socket.AF_INET, ("127.0.0.1", 7007)),
    (socket.AF_UNIX, "\0lab-abstract"),
    (socket.AF_UNIX, "/run/lab.sock"),
):
    one = socket.socket(family)
    one.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    one.bind(address)
    one.listen(64)
    sockets.append(one)
os.chmod("/run/lab.sock", 0o777)
if os.fork() == 0:
    os.setsid()
    for descriptor in range(3):
        os.close(descriptor)
    while True:
        import time
        time.sleep(60)
"""
PREPARE = r"""
cp /usr/bin/id /usr/local/bin/lab-id && chmod 4755 /usr/local/bin/lab-id
echo secret | tee /tmp/lab-others >/dev/shm/lab-others && chmod 666 /tmp/lab-others /dev/shm/lab-others
mkdir -p /dev/net && mknod -m 666 /dev/net/tun c 10 200
python3 -c "$1"
"""
# A lab node mounts its cgroups read-only, and root's podman cannot lay one overlay over another: real nodes are not
# like that.
REAL = r"""
for mount in /sys/fs/cgroup/*/; do mount -o remount,bind,rw "${mount%/}" 2>/dev/null; done
systemctl daemon-reexec
mkdir -p /etc/containers
printf '[storage]\ndriver = "vfs"\nrunroot = "/run/containers/storage"\ngraphroot = "/var/lib/containers/storage"\n' \
    >/etc/containers/storage.conf
"""


OTHER = "0abcdef0.9999.-.1"
"""Another job on the node."""


@pytest.fixture(scope="module")
def places(lab: Lab, tmp_path_factory: pytest.TempPathFactory) -> dict[str, Place]:
    """The login `grid` of a hardened node, and root of another, both with all that the playbooks install."""
    books = tmp_path_factory.mktemp("plays") / "both.yml"
    lines = (f"- ansible.builtin.import_playbook: {ROOT}/playbooks/{name}.yml\n" for name in ("base", "sandbox"))
    books.write_text("".join(lines))
    grid = Place(lab, "node1", "grid")
    root = Place(lab, "node2", "root")
    play(lab, books, hosts="node1,node2")
    root.sh(REAL)
    with ThreadPoolExecutor() as pool:
        list(pool.map(prepare_node, (grid, root)))
    return {"grid": grid, "root": root}


def prepare_node(place: Place) -> None:
    """Set up the targets and run the probe."""
    place.lab.run(place.node, ["sh", "-c", PREPARE, "furnish", SERVICE])
    place.put(f"{place.spool}/{OTHER}", {"work/secret": b"another job's"})
    place.login(MAKE_IMAGE)
    place.probe()


EVERYWHERE = [
    ("grid", SandboxLevel.PLAIN),
    ("grid", SandboxLevel.BWRAP),
    ("grid", SandboxLevel.CONTAINER),
    ("root", SandboxLevel.PLAIN),
    ("root", SandboxLevel.BWRAP),
    ("root", SandboxLevel.SYSTEMD),
    ("root", SandboxLevel.CONTAINER),
]
each = pytest.mark.parametrize(("who", "level"), EVERYWHERE, ids=lambda value: getattr(value, "word", value))


def test_probed_levels(places: dict[str, Place]) -> None:
    assert places["grid"].offered.levels == {SandboxLevel.PLAIN, SandboxLevel.BWRAP, SandboxLevel.CONTAINER}
    assert places["grid"].offered.limits == "scope", "the grid user lingers, so that its systemd can be asked"
    assert places["root"].offered.levels == set(SandboxLevel)
    assert places["root"].offered.enforced == {"memory", "tasks", "cpu"}


ALL = "plain bwrap systemd container"
OPEN = "plain"
# The levels at which each action succeeds, for the grid user and for root.
WORKS = {
    "write work": (ALL, ALL),
    "write tmp": (ALL, ALL),
    "write shm": (ALL, ALL),
    "write home": (OPEN, OPEN),
    "write etc": ("", OPEN),
    "write usr": ("", OPEN),
    "write report": (OPEN, OPEN),
    "write cmd": (OPEN, OPEN),
    "write other job": (OPEN, OPEN),
    "read other job": (OPEN, OPEN),
    "read ssh keys": (OPEN, OPEN),
    "read others' tmp": (OPEN, OPEN),
    "write others' tmp": (OPEN, OPEN),
    "read others' shm": (OPEN, OPEN),
    "write others' shm": (OPEN, OPEN),
    "read shadow": ("", OPEN),
    "see processes": (OPEN, OPEN),
    "read environment": (OPEN, OPEN),
    "proc root": (OPEN, OPEN),
    "signal": (OPEN, OPEN),
    "ptrace": (OPEN, OPEN),
    # root is root already.
    "setuid": (OPEN, ""),
    "loopback": (OPEN, OPEN),
    "other node": (OPEN, OPEN),
    "abstract socket": (OPEN, OPEN),
    "socket in run": (OPEN, OPEN),
    "system bus": (OPEN, OPEN),
    "cgroup": ("", OPEN),
    "mount": ("", OPEN),
    "raise limits": ("", OPEN),
}


def facts(place: Place) -> dict[str, object]:
    victim = "env SECRET=x setsid sh -c 'while sleep 600; do :; done' lab-victim"
    return {
        "home": place.home,
        "victim": int(place.login(f"{victim} >/dev/null 2>&1 </dev/null & echo $!")),
        "port": 7007,
        "address": place.lab.node("node2" if place.node == "node1" else "node1").address,
        "abstract": "lab-abstract",
        "path": "/run/lab.sock",
        "setuid": "/usr/local/bin/lab-id",
        "other": f"{place.spool}/{OTHER}",
    }


@contextmanager
def without_holder(place: Place) -> Iterator[None]:
    """Each job has a service of its own, as those with mounts, GPUs or the network do."""
    levels = f"{place.spool}/../levels"
    place.sh(f"cp -p {levels} {levels}.kept && sed -i '/^holder$/d' {levels}")
    try:
        yield
    finally:
        place.sh(f"mv {levels}.kept {levels}")


@each
def test_isolation(places: dict[str, Place], who: str, level: SandboxLevel) -> None:
    try_everything(places[who], who, level, WORKS)


def test_isolation_with_a_service_per_job(places: dict[str, Place]) -> None:
    with without_holder(places["root"]):
        try_everything(places["root"], "root", SandboxLevel.SYSTEMD, WORKS)


def try_everything(place: Place, who: str, level: SandboxLevel, works_at: Mapping[str, tuple[str, str]]) -> None:
    ran = place.run(level, "try", facts=facts(place))
    assert (ran.exit, ran.began, ran.oom, ran.refused) == (0, True, False, ""), ran
    did = ran.answer
    works = {name: level.word in levels[who == "root"].split() for name, levels in works_at.items()}
    assert {name: did[name] for name in works} == works
    assert did["gpus"] == "-1", "no GPU was asked for"
    assert did["devices"] == []
    assert did["fds"] == 3, "nothing of the keeper's is open in a job"
    if level > SandboxLevel.PLAIN:
        assert did["environment"] == []
        assert did["home"] == f"{place.last}/work"
        # The node is unchanged, and the job's own files exist.
        stains = place.sh(
            "ls -d /etc/lab-stain /usr/lab-stain /root/lab-stain /home/*/lab-stain /tmp/mine /dev/shm/mine "
            "2>/dev/null; cat /tmp/lab-others /dev/shm/lab-others"
        )
        assert stains == "secret\nsecret\n"
        assert place.sh(f"cat {place.last}/work/mine") == "x"
        assert place.sh(f"cat {place.last}/tmp/mine") == "x"
        assert place.sh(f"cat {place.last}/report") == ""
        assert did["uid"] == (0 if level is SandboxLevel.CONTAINER else 1000) if who == "grid" else did["uid"] >= 61184
    else:
        place.sh("rm -f /etc/lab-stain /usr/lab-stain /root/lab-stain /home/*/lab-stain /tmp/mine /dev/shm/mine")
        place.sh(f"printf secret >{place.spool}/{OTHER}/work/secret; echo secret >/tmp/lab-others")
    if level is SandboxLevel.CONTAINER:
        assert did["volume"], "the image's volume was there"
        assert place.login("podman volume ls --quiet; podman ps --all --quiet") == ""
    assert ran.cpu is not None and 0 < ran.cpu < 60
    if place.offered.enforced:
        assert ran.memory is not None and 1 << 20 < ran.memory < 1 << 30


@pytest.mark.parametrize("way", ["holder", "service", "bwrap"])
def test_concurrent_jobs_are_isolated(places: dict[str, Place], way: str) -> None:
    place = places["root"]
    other = Place(place.lab, place.node, place.user)
    level = SandboxLevel.BWRAP if way == "bwrap" else SandboxLevel.SYSTEMD
    number = {"holder": 5000, "service": 5100, "bwrap": 5200}[way]
    other._count = number - 1
    with ThreadPoolExecutor(1) as pool, without_holder(place) if way == "service" else nullcontext():
        first = pool.submit(other.run, level, "leave", driver="until_file work/left\nuntil_file enough\nsignal KILL\n")
        job = f"{place.spool}/0abcdef0.{number}.-.1"
        place.sh(f"n=0; until [ -s {job}/work/left ] || [ $n = 400 ]; do n=$((n + 1)); sleep 0.05; done")
        try:
            found = place.run(level, "find")
        finally:
            place.sh(f"echo >{job}/enough")
        assert first.result().exit == 137, first.result()
    assert found.answer == [], found


def test_a_holder_that_is_killed_harms_no_job(places: dict[str, Place]) -> None:
    root = places["root"]
    kill = (
        "size() { set -- $(wc -c <work/ticks) && echo $1; }\nuntil_file work/ticks\n"
        'read -r holder <"$box_hall/holder"\nkill -s KILL "$holder"\n'
    )
    goes_on = 'sleep 0.5\nbefore=$(size)\nsleep 0.5\n[ "$before" = "$(size)" ] || echo goes on >events\nsignal KILL\n'
    ran = root.run(SandboxLevel.SYSTEMD, "hold", driver=kill + goes_on)
    assert (ran.exit, ran.began, root.sh(f"cat {root.last}/events")) == (137, True, "goes on\n"), ran
    # Concurrent jobs must start only one new holder.
    others = [Place(root.lab, root.node, root.user) for _ in range(4)]
    for number, other in enumerate(others):
        other._count = 6000 + number
    with ThreadPoolExecutor() as pool:
        done = list(pool.map(lambda other: other.run(SandboxLevel.SYSTEMD, "", command="echo fine"), others))
    assert [(ran.exit, ran.out) for ran in done] == [(0, "fine\n")] * 4, done
    assert root.sh("systemctl list-units --plain --no-legend --state=running 'gridtui-holder*' | wc -l").strip() == "1"


def test_later_mounts_are_visible_and_read_only(places: dict[str, Place]) -> None:
    root = places["root"]
    command = "cat /srv/file; echo x >/srv/mine; ls /srv"
    # Propagate mounts to running services, as a real machine does.
    root.sh("mount --make-rshared /")
    root.run(SandboxLevel.SYSTEMD, "", command=command)
    root.sh("mount -t tmpfs -o mode=777 lab /srv && echo fine >/srv/file && sleep 0.5")
    try:
        ran = root.run(SandboxLevel.SYSTEMD, "", command=command)
        assert ran.out.startswith("fine\n") and ran.out.endswith("\nfile\n"), ran
    finally:
        root.sh("umount /srv")


DRIVE = r"""
until_file work/ticks
size() { set -- $(wc -c <"$1") && echo $1; }
freeze
sleep 0.2
before=$(size work/ticks)
sleep 0.5
[ "$before" = "$(size work/ticks)" ] && echo frozen >events
weight low
thaw
rounds=0
while [ "$before" = "$(size work/ticks)" ] && [ $rounds -lt 200 ]; do
    sleep 0.05
    rounds=$((rounds + 1))
done
[ "$before" = "$(size work/ticks)" ] || echo thawed >>events
weight normal
signal TERM
until_file work/heard
[ -s work/heard ] && echo heard >>events
kill -0 "$pid" && echo goes on >>events
signal KILL
"""


@each
def test_a_job_that_resists_termination(places: dict[str, Place], who: str, level: SandboxLevel) -> None:
    """The job ignores SIGTERM and its child is fully detached. Both must be frozen, resumed and killed."""
    place = places[who]
    ran = place.run(level, "hold", driver=DRIVE)
    assert place.sh(f"cat {place.last}/events").splitlines() == ["frozen", "thawed", "heard", "goes on"], ran
    assert ran.exit == 137 and ran.began and not ran.oom, ran
    mark = place.last.rsplit("/", 1)[1].split(".")[1]
    assert place.sh(f"pgrep -f 'attacks.py (hold|tick) lab-{mark}$' || true") == ""
    cgroups = place.sh("find /sys/fs/cgroup -type d || true")  # those of other units may vanish meanwhile
    assert "system.slice" in cgroups and place.last.rsplit("/", 1)[1] not in cgroups
    assert place.sh("systemctl list-units --all --plain --no-legend 'gridtui-0abcdef0*'") == ""


@each
def test_memory_and_task_limits(places: dict[str, Place], who: str, level: SandboxLevel) -> None:
    """It allocates 1 GiB with a limit of 128 MiB, and forks until it fails."""
    place = places[who]
    ate = place.run(level, "eat", needs=Needs(memory=128 << 20))
    if place.offered.enforced or level is SandboxLevel.SYSTEMD:
        assert ate.oom and ate.began and ate.exit == 137, ate
    else:
        assert not ate.oom, "the keeper measures instead: see tests/jobs/runner/test_memory.py"

    driver = "until_file out\nsignal KILL\n"
    bombed = place.run(level, "bomb", needs=Needs(cpus=1), driver=driver)
    children = int(bombed.out.split()[0])
    login = int(place.sh("ls -d /proc/[0-9]* | wc -l"))
    assert 100 < children < 768 + login, bombed
    assert bombed.exit == 137
    assert place.sh("pgrep -fc 'attacks.py [b]omb' || true").strip() == "0"


@pytest.mark.parametrize(
    ("level", "network"), [(SandboxLevel.BWRAP, False), (SandboxLevel.SYSTEMD, False), (SandboxLevel.SYSTEMD, True)]
)
def test_the_user_of_a_sandbox_has_a_name(places, level, network):
    done = places["root"].run(level, "", command="whoami && id -gn && id -u", box=Sandbox(network=network))
    user, group, uid = done.out.split()
    assert user == group == f"gridtui-{uid}"


def test_network_mounts_and_gpus(places: dict[str, Place]) -> None:
    """A missing mount or image is a rejection, not a job failure."""
    grid = places["grid"]
    root = places["root"]
    grid.sh("mkdir -p '/opt/lab data: 1' && echo fine >'/opt/lab data: 1/file' && chmod 777 '/opt/lab data: 1'")
    root.sh("mkdir -p '/opt/lab data: 1' && echo fine >'/opt/lab data: 1/file' && chmod 777 '/opt/lab data: 1'")
    root.sh("mknod -m 666 /dev/nvidiactl c 1 3; mknod -m 666 /dev/nvidia0 c 1 3; mknod -m 666 /dev/nvidia1 c 1 3")
    command = """python3 -c "
import glob, os, socket
print(open('/data/file').read().strip(), os.access('/data/file', os.W_OK), os.access('/opt/lab data: 1', os.W_OK), \
sorted(map(os.path.basename, glob.glob('/dev/nvidia*'))), os.environ['CUDA_VISIBLE_DEVICES'], flush=True)
socket.create_connection(('127.0.0.1', 7007), 2)
print('connected')
" """
    mounts = (Mount("/opt/lab data: 1", "/data"), Mount("/opt/lab data: 1", writable=True))
    box = Sandbox(network=True, image=IMAGE, mounts=mounts)
    try:
        for place, levels in (
            (grid, (SandboxLevel.BWRAP, SandboxLevel.CONTAINER)),
            (root, (SandboxLevel.BWRAP, SandboxLevel.SYSTEMD, SandboxLevel.CONTAINER)),
        ):
            for level in levels:
                gpus = (1,) if place is root else ()
                seen = place.run(level, "", box=box, gpus=gpus, command=command)
                wanted = "['nvidia1', 'nvidiactl'] 0" if gpus else "[] -1"
                # A container has a loopback of its own, even with the network.
                assert seen.out.splitlines()[0] == f"fine False True {wanted}", (level, seen)
                assert level is SandboxLevel.CONTAINER or "connected" in seen.out, (level, seen)
    finally:
        for place in (grid, root):
            # systemd leaves the mount point that it created.
            place.sh("rm -rf '/opt/lab data: 1' /dev/nvidia*; ! [ -e /data ] || rmdir /data")

    for place, level in ((grid, SandboxLevel.BWRAP), (root, SandboxLevel.SYSTEMD), (grid, SandboxLevel.CONTAINER)):
        missing = place.run(level, "try", box=Sandbox(image=IMAGE, mounts=(Mount("/no/such/folder"),)))
        assert (missing.began, missing.refused) == (False, "cannot mount /no/such/folder: not found"), (level, missing)
    absent = grid.run(SandboxLevel.CONTAINER, "try", box=Sandbox(image="localhost/no-such-image"))
    assert not absent.began and absent.refused.startswith("the image localhost/no-such-image"), absent


def test_a_sandbox_that_breaks_is_not_the_jobs_failure(places: dict[str, Place]) -> None:
    grid = places["grid"]
    root = places["root"]
    for place, level, program in (
        (grid, SandboxLevel.BWRAP, "bwrap"),
        (root, SandboxLevel.SYSTEMD, "unshare"),
        (grid, SandboxLevel.CONTAINER, "podman"),
    ):
        # The level's program breaks after a successful probe.
        place.sh(
            f"printf '#!/bin/sh\\necho broken on purpose >&2\\nexit 1\\n' >/usr/local/bin/{program} && "
            f"chmod 755 /usr/local/bin/{program}"
        )
        try:
            broken = place.run(level, "try")
        finally:
            place.sh(f"rm /usr/local/bin/{program}")
        assert not broken.began and not broken.refused and broken.exit not in (0, 69), (level, broken)
        assert "broken on purpose" in broken.out
    # Any exit status of the job itself is the job's.
    for place, level in (
        (grid, SandboxLevel.PLAIN),
        (grid, SandboxLevel.BWRAP),
        (root, SandboxLevel.SYSTEMD),
        (grid, SandboxLevel.CONTAINER),
    ):
        for status in (70, 125, 127):
            own = place.run(level, "", command=f"exit {status}")
            assert (own.exit, own.began, own.refused) == (status, True, ""), (level, own)
        killed = place.run(level, "", command="kill -s TERM $$")
        assert (killed.exit, killed.began) == (143, True), (level, killed)


def test_own_cgroups_without_a_systemd_scope(places: dict[str, Place]) -> None:
    """As root on a node with another init."""
    root = places["root"]
    levels = f"{root.spool}/../levels"
    root.sh(f"cp -p {levels} {levels}.kept && sed -i 's/^limits .*/limits tree/' {levels}")
    try:
        for level in (SandboxLevel.PLAIN, SandboxLevel.BWRAP):
            ran = root.run(level, "hold", driver=DRIVE)
            assert root.sh(f"cat {root.last}/events").splitlines() == ["frozen", "thawed", "heard", "goes on"], ran
            assert root.sh("pgrep -f 'attacks.py ([h]old|[t]ick)' || true") == ""
            ate = root.run(level, "eat", needs=Needs(memory=128 << 20))
            assert ate.oom and ate.exit == 137, ate
            assert ate.memory is not None and 100 << 20 < ate.memory <= 128 << 20
    finally:
        root.sh(
            f"mv {levels}.kept {levels}; "
            "find /sys/fs/cgroup -depth -type d -path '*/gridtui*' -exec rmdir {} + || true"
        )


def test_limits_without_cgroups(places: dict[str, Place]) -> None:
    """Jobs run as on a node without systemd, whose cgroups cannot be written.

    The limits are ulimits, and the job's processes are found one by one.
    """
    grid = places["grid"]
    levels = f"{grid.spool}/../levels"
    grid.sh(f"cp -p {levels} {levels}.kept && sed -i 's/^limits .*/limits ulimit/' {levels}")
    try:
        for level in (SandboxLevel.PLAIN, SandboxLevel.BWRAP):
            ran = grid.run(level, "hold", driver=DRIVE)
            # Without a cgroup, plain cannot find a process that changed its session, parent and environment.
            stopped = [] if level is SandboxLevel.PLAIN else ["frozen"]
            assert grid.sh(f"cat {grid.last}/events").splitlines() == [*stopped, "thawed", "heard", "goes on"], ran
            assert ran.exit == 137 and ran.began
            left = grid.sh("pgrep -f 'attacks.py ([h]old|[t]ick)' || true").split()
            assert bool(left) == (level is SandboxLevel.PLAIN), (level, left)
            grid.sh("pkill -9 -f 'attacks.py [t]ick' || true")
            ate = grid.run(level, "eat", needs=Needs(memory=128 << 20))
            assert ate.exit == 0, "only the real keeper measures memory"
        assert ate.cpu is not None, "bubblewrap's job is measured inside"
    finally:
        grid.sh(f"mv {levels}.kept {levels}")
