"""The launcher works in every shell and passes values unchanged."""

from __future__ import annotations

import csv
import os
import shutil
import signal
import subprocess
from pathlib import Path

import pytest
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st

from gridtui.jobs import sandbox
from gridtui.jobs.model import AttemptKey, JobId, Mount, Needs, Sandbox, SandboxLevel, Spec, StartRequest
from gridtui.jobs.sandbox.script import compute_limits, read_fragment

from .keeper import keep

SHELLS = ["dash", "bash --posix", "busybox sh", "mksh"]
shells = pytest.mark.parametrize("shell", SHELLS)
ECHO = "#!/bin/sh\nfor word; do printf '%s\\0' \"$word\"; done\n"


def build_request(needs: Needs = Needs(), box: Sandbox = Sandbox(), gpus: tuple[int, ...] = ()) -> StartRequest:  # noqa: B008 - both are frozen
    return StartRequest(AttemptKey("0abcdef0", JobId(1, 2), 3), Spec("true", needs=needs, sandbox=box), gpus=gpus)


@shells
def test_every_shell_parses_the_launcher(shell: str) -> None:
    mounts = (Mount("/it's; a $(touch /tmp/x) `mount`", '/"in"\\side', writable=True),)
    for level in SandboxLevel:
        text = sandbox.build_launcher(
            build_request(Needs(memory=1 << 30), Sandbox(image="a'b", mounts=mounts), (0, 3)), level
        )
        assert len(text) < 27_000
        assert "\n#" not in text, "comments stay here"
        subprocess.run([*shell.split(), "-n"], input=text.encode(), check=True)
    held = sandbox.build_launcher(build_request(Needs(memory=1 << 30)), SandboxLevel.SYSTEMD)
    assert len(held) < 28_500
    for text in (held, read_fragment("holder.sh")):
        subprocess.run([*shell.split(), "-n"], input=text.encode(), check=True)
    subprocess.run([*shell.split(), "-n"], input=sandbox.PROBE, check=True)


@pytest.mark.parametrize(
    ("needs", "values"),
    [
        (Needs(), {"box_cpus": 100, "box_memory": 0, "box_tasks": 768, "box_disk": 0}),
        (Needs(cpus=0.001), {"box_cpus": 1, "box_memory": 0, "box_tasks": 768, "box_disk": 0}),
        (
            Needs(cpus=2.5, memory=1 << 31, disk=1025),
            {"box_cpus": 250, "box_memory": 1 << 31, "box_tasks": 1280, "box_disk": 2},
        ),
        (Needs(cpus=0), {"box_cpus": 0, "box_memory": 0, "box_tasks": 512, "box_disk": 0}),
    ],
)
def test_limits_in_numbers(needs: Needs, values: dict[str, int]) -> None:
    assert compute_limits(needs) == values


PATHS = st.text(alphabet=st.sampled_from("ab/ :,;'\"$`\\\n*=-"), min_size=1, max_size=20).map(lambda text: f"/{text}")


@pytest.mark.slow
@settings(max_examples=8, deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(inside=PATHS, writable=st.booleans())
@example(inside="/a b:c,d\"e'f\\g", writable=True)
@example(inside='/data,readonly,"x"', writable=False)
@example(inside="/a\n: mounts\nb", writable=False)
def test_a_mount_arrives_as_it_was_written(
    inside: str, writable: bool, tmp_path_factory: pytest.TempPathFactory
) -> None:
    folder = tmp_path_factory.mktemp("mount")
    programs = folder / "bin"
    programs.mkdir()
    for name in ("bwrap", "podman"):
        (programs / name).write_text(ECHO)
        (programs / name).chmod(0o755)
    source = folder / "a, \"b\" 'c'"
    source.mkdir()
    box = Sandbox(image="image", mounts=(Mount(str(source), inside, writable),))
    levels = "limits ulimit\nengine podman\n"

    # Skip the check that the mount point can be created.
    text = sandbox.build_launcher(build_request(box=box), SandboxLevel.BWRAP) + "box_can_mount() { :; }\n"
    words = keep(folder / "bwrap", text, "true", path=programs, levels=levels).out.split("\0")
    at = words.index(str(source))
    assert words[at - 1 : at + 2] == ["--bind" if writable else "--ro-bind", str(source), inside]

    text = sandbox.build_launcher(build_request(box=box), SandboxLevel.CONTAINER)
    words = keep(folder / "container", text, "true", path=programs, levels=levels).out.split("\0")
    (fields,) = csv.reader([words[words.index("--mount") + 1].replace("\n", "\x01")])
    wanted = ["type=bind", f"source={source}", f"destination={inside}", *([] if writable else ["readonly"])]
    assert [field.replace("\x01", "\n") for field in fields] == wanted


@shells
def test_a_plain_job_from_start_to_end(shell: str, tmp_path: Path) -> None:
    text = sandbox.build_launcher(build_request(), SandboxLevel.PLAIN)
    own = "gridtui: no sandbox's number"
    for status in (0, 1, 69, 70, 125, 255):
        result = keep(tmp_path / f"exit-{status}", text, f"echo {own!r}; exit {status}", shell=shell)
        assert (result.exit, result.flags, result.refused) == (status, frozenset({"began"}), ""), result
        assert own in result.out
    result = keep(tmp_path / "signal", text, "kill -s TERM $$", shell=shell)
    assert result.exit == 143
    result = keep(
        tmp_path / "where",
        text,
        'pwd; echo $TMPDIR; [ -t 0 ]; read x; echo "$x|$CUDA_VISIBLE_DEVICES"; set -o | grep -c noglob.*on',
        shell=shell,
    )
    job = tmp_path / "where" / "spool" / "job"
    work, temporary, *rest = result.out.splitlines()[:4]
    assert (work, rest) == (f"{job}/work", ["|-1", "0"])
    assert Path(temporary).name.startswith("gridtui-job.") and not Path(temporary).exists()


@shells
def test_leftover_processes_of_a_plain_job_are_killed(shell: str, tmp_path: Path) -> None:
    """One ordinary child, one in its own session that ignores SIGTERM, and one with an empty environment."""
    command = """
    sleep 600 & echo $! >a
    setsid sh -c 'trap "" TERM; echo $$ >b; while :; do sleep 1; done' &
    env -i sh -c 'echo $$ >c; while :; do sleep 1; done' &
    while ! [ -s a ] || ! [ -s b ] || ! [ -s c ]; do :; done
    """
    result = keep(tmp_path, sandbox.build_launcher(build_request(), SandboxLevel.PLAIN), command, shell=shell)
    assert result.exit == 0 and "began" in result.flags
    work = tmp_path / "spool" / "job" / "work"
    for name in "abc":
        process = int((work / name).read_text())
        assert not alive(process), name


@shells
@pytest.mark.parametrize(("uid", "survives"), [(1000, False), (0, True)])
def test_a_daemon_is_found_by_its_tag_unless_the_login_is_root(shell, uid, survives, tmp_path):
    """The daemon has neither the job's session, nor its variables, nor a parent in it. Another job has a longer tag."""
    command = "setsid env -i sh -c 'echo $$ >daemon; exec sleep 600' & until [ -s daemon ]; do :; done"
    as_keeper = f'uid={uid}\necho "$$ 1" >"$job/keeper"\n'
    launcher = as_keeper + sandbox.build_launcher(build_request(), SandboxLevel.PLAIN)
    driver = 'box_find_tag; prlimit --locks="${box_tag}0": sleep 600 >/dev/null & echo $! >work/other'
    assert keep(tmp_path, launcher, command, driver=driver, shell=shell).exit == 0

    processes = [int((tmp_path / "spool/job/work" / name).read_text()) for name in ("daemon", "other")]
    survivors = [process for process in processes if alive(process)]
    for process in survivors:
        os.kill(process, signal.SIGKILL)
    assert survivors == (processes if survives else processes[1:])


def alive(process: int) -> bool:
    try:
        return Path(f"/proc/{process}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except OSError:
        return False


@pytest.mark.slow
@shells
def test_a_plain_job_freezes_and_resumes(shell: str, tmp_path: Path) -> None:
    command = "trap 'echo heard >heard' TERM; while :; do echo >>ticks; sleep 0.02; done"
    driver = """
    until_file work/ticks
    state() { read -r line </proc/$pid/stat; line=${line##*') '}; echo "${line%% *}"; }
    freeze
    until [ "$(state)" = T ]; do :; done
    weight low
    thaw
    until [ "$(state)" != T ]; do :; done
    signal TERM
    until_file work/heard
    signal KILL
    """
    result = keep(
        tmp_path, sandbox.build_launcher(build_request(), SandboxLevel.PLAIN), command, driver=driver, shell=shell
    )
    assert result.exit == 137 and result.flags == {"began"}


@shells
def test_parents_are_stopped_first_also_after_the_pids_have_wrapped_around(shell, tmp_path):
    in_namespace = "unshare --map-root-user --pid --fork --mount-proc"
    set_last_pid = "echo {} >/proc/sys/kernel/ns_last_pid".format
    if subprocess.run([*in_namespace.split(), "sh", "-c", set_last_pid(9)], capture_output=True).returncode:
        pytest.skip("cannot choose PIDs in a namespace")
    parent = f"echo $$ >parent; sleep 0.05; {set_last_pid(1000)}; sleep 600 & echo $! >child; wait"
    command = f"{set_last_pid(30000)}; sh -c '{parent}'"
    driver = """
    until_file work/child
    kill() { echo "$*" >>signals; command kill "$@"; }
    freeze
    thaw
    signal TERM
    unset -f kill
    """
    launcher = sandbox.build_launcher(build_request(), SandboxLevel.PLAIN)
    keep(tmp_path, launcher, command, driver=driver, shell=f"{in_namespace} {shell}")

    job = tmp_path / "spool/job"
    names = {(job / "work" / name).read_text().strip(): name for name in ("parent", "child")}
    receivers = {}
    for line in (job / "signals").read_text().splitlines():
        _, name, *processes = line.split()
        receivers.setdefault(name, []).extend(names[process] for process in processes if process in names)
    assert receivers["STOP"] == receivers["TERM"] == ["parent", "child"]
    assert list(dict.fromkeys(receivers["CONT"])) == ["child", "parent"]  # a process may get it twice


def test_a_job_that_needs_more_of_the_node_has_a_service_of_its_own() -> None:
    """A holder sees neither the network nor devices.

    What is mounted for one job would have to be checked against all others.
    """
    assert "box_hall" in sandbox.build_launcher(
        build_request(Needs(cpus=2, memory=1 << 30, disk=1 << 30)), SandboxLevel.SYSTEMD
    )
    for more in (
        build_request(gpus=(0,)),
        build_request(box=Sandbox(network=True)),
        build_request(box=Sandbox(mounts=(Mount("/data"),))),
    ):
        assert "box_hall" not in sandbox.build_launcher(more, SandboxLevel.SYSTEMD)


# A fake holder that dies after the first request, then answers the second without running the job.
HOLDER = r"""
for turn in 1 2; do
    (
        mkfifo "door.$turn" "alive.$turn"
        exec 3<>"door.$turn" 4<>"alive.$turn"
        echo "$turn" >>turns
        read -r asking folder <&3
        [ "$turn" = 2 ] || exit
        [ "/proc/$asking/cwd" -ef "../$folder/work" ] || exit
        exec 9>"/proc/$asking/fd/9" >>"/proc/$asking/fd/2"
        echo here >&9
        kill -s KILL "$asking"
        exec 4<&-
        echo hello
        echo began >"../$folder/began"
        END
    )
done
"""


@shells
@pytest.mark.parametrize(("end", "status"), [("echo 7 >&9", 7), ("exit", 137)])
def test_a_request_that_is_lost_with_its_holder_goes_to_the_next(
    shell: str, end: str, status: int, tmp_path: Path
) -> None:
    text = sandbox.build_launcher(build_request(), SandboxLevel.SYSTEMD)
    hall = tmp_path / f"holder-{text.partition('box_mark=')[2].split()[0]}"
    hall.mkdir()
    # Stub the steps that need root, and wait for each holder.
    text += """
    box_enter() { :; }
    chown() { :; }
    box_await_holder() {
        box_holder_pid=$((${box_holder_pid:-0} + 1))
        until [ "$(wc -l <"$box_hall/turns")" -ge $box_holder_pid ]; do sleep 0.02; done
    } 2>/dev/null
    """
    with subprocess.Popen(["sh", "-c", HOLDER.replace("END", end)], cwd=hall) as holder:
        result = keep(tmp_path, text, "", shell=shell, levels="limits scope\nholder\n", driver="sweep() { :; }\n")
        holder.wait(10)
    assert (result.exit, result.flags, result.out) == (status, frozenset({"began"}), "hello\n")


@pytest.mark.slow
def test_a_level_that_fails_to_start_is_not_the_jobs_failure(tmp_path: Path) -> None:
    programs = tmp_path / "bin"
    programs.mkdir()
    for name in ("bwrap", "podman", "systemd-run"):
        (programs / name).write_text("#!/bin/sh\necho no namespaces today >&2\nexit 1\n")
        (programs / name).chmod(0o755)
    for level in (SandboxLevel.BWRAP, SandboxLevel.SYSTEMD, SandboxLevel.CONTAINER):
        text = sandbox.build_launcher(build_request(box=Sandbox(image="image")), level)
        result = keep(tmp_path / level.word, text, "true", path=programs, levels="limits ulimit\nengine podman\n")
        assert "began" not in result.flags and not result.refused and result.exit not in (0, 69)
        assert "no namespaces today" in result.out
    box = Sandbox(mounts=(Mount("/no/such/folder"),))
    for level in (SandboxLevel.BWRAP, SandboxLevel.SYSTEMD, SandboxLevel.CONTAINER):
        result = keep(
            tmp_path / f"{level.word}-mount",
            sandbox.build_launcher(build_request(box=box), level),
            "true",
            path=programs,
            levels="engine podman\n",
        )
        assert (result.flags, result.refused) == (frozenset(), "cannot mount /no/such/folder: not found")


@pytest.mark.parametrize(("end", "exit", "began"), [("status 143", 143, True), ("cpu 1", 70, False)])
def test_an_unreported_end_is_not_a_success(end: str, exit: int, began: bool, tmp_path: Path) -> None:
    """systemd-run exits with 0 after a bus restart or during a shutdown."""
    programs = tmp_path / "bin"
    programs.mkdir()
    (programs / "systemd-run").write_text(f"#!/bin/sh\necho began >&0\necho '{end}' >../box.end\nexit 0\n")
    (programs / "systemd-run").chmod(0o755)
    result = keep(tmp_path, sandbox.build_launcher(build_request(), SandboxLevel.SYSTEMD), "true", path=programs)
    assert (result.exit, "began" in result.flags) == (exit, began)
    assert began or "systemd did not report how the job ended (0)" in result.out


def test_nothing_of_a_container_stays(tmp_path: Path) -> None:
    """Engines retain an image's volumes by default."""
    programs = tmp_path / "bin"
    programs.mkdir()
    podman = programs / "podman"
    podman.write_text(f'#!/bin/sh\ncase $* in *run*) echo began >&3 ;; *) echo "$*" >>{tmp_path}/told ;; esac\n')
    podman.chmod(0o755)
    text = sandbox.build_launcher(build_request(box=Sandbox(image="image")), SandboxLevel.CONTAINER)
    assert "began" in keep(tmp_path, text, "true", path=programs, levels="limits ulimit\nengine podman\n").flags
    assert set((tmp_path / "told").read_text().splitlines()) == {
        f"rm --force --volumes --time 0 gridtui-{tmp_path.name}"
    }


def test_gpus_are_named_by_uuid_without_nvidia_smi(tmp_path: Path) -> None:
    """GPUs are sorted by bus, like nvidia-smi does, not by minor number."""
    for bus, minor, uuid in (("0000:81:00.0", 0, "GPU-b"), ("0000:01:00.0", 1, "GPU-a")):
        folder = tmp_path / "gpus" / bus
        folder.mkdir(parents=True)
        (folder / "information").write_text(
            f"Model: \t\t NVIDIA H200\nIRQ:   \t\t 255\nGPU UUID: \t {uuid}\n"
            f"Bus Location: \t {bus}\nDevice Minor: \t {minor}\n"
        )
    text = f"box_nvidia='{tmp_path}/gpus'\n" + sandbox.build_launcher(build_request(gpus=(1,)), SandboxLevel.PLAIN)
    command = 'echo "$CUDA_VISIBLE_DEVICES $CUDA_DEVICE_ORDER"'
    assert keep(tmp_path / "one", text, command).out == "GPU-b PCI_BUS_ID\n"
    # Fall back to indices without the kernel module.
    assert (
        keep(
            tmp_path / "two",
            "box_nvidia=/none\n" + sandbox.build_launcher(build_request(gpus=(0, 1)), SandboxLevel.PLAIN),
            command,
        ).out
        == "0,1 PCI_BUS_ID\n"
    )


def test_limits_are_written_where_a_cgroup_of_version_2_has_them(tmp_path: Path) -> None:
    """Uses a fake cgroup v2 tree."""
    group = tmp_path / "cgroup" / "gridtui" / f"gridtui-{tmp_path.name}"
    group.mkdir(parents=True)
    for folder in (group, group.parent, group.parent.parent):
        for name in (
            "cgroup.procs",
            "cgroup.subtree_control",
            "memory.max",
            "memory.swap.max",
            "memory.oom.group",
            "pids.max",
            "cpu.max",
        ):
            (folder / name).touch()
    (group / "cpu.stat").write_text("usage_usec 1234567\nuser_usec 1\nsystem_usec 2\n")
    (group / "memory.peak").write_text("7654321\n")
    (group / "memory.events").write_text("low 0\nhigh 0\nmax 12\noom 1\noom_kill 1\noom_group_kill 0\n")
    text = f"box_mount='{tmp_path}/cgroup'\n" + sandbox.build_launcher(
        build_request(Needs(cpus=1.5, memory=1 << 28)), SandboxLevel.PLAIN
    )
    if not any(line.startswith("0::") for line in Path("/proc/self/cgroup").read_text().splitlines()):
        pytest.skip("this kernel has no cgroups of version 2")
    result = keep(tmp_path, text, "ulimit -d; exit 137", levels="limits tree\n", driver="sweep() { :; }\n")
    assert (result.exit, result.flags, result.cpu) == (137, frozenset({"began", "oom"}), 1.234567)
    assert result.out == "unlimited\n", "no ulimit is needed with a cgroup"
    wrote = {
        name: (group / name).read_text()
        for name in ("memory.max", "memory.swap.max", "pids.max", "cpu.max", "cgroup.procs")
    }
    assert wrote == {
        "memory.max": "268435456\n",
        "memory.swap.max": "0\n",
        "pids.max": "1024\n",
        "cpu.max": "150000 100000\n",
        "cgroup.procs": "0\n",
    }


@pytest.mark.slow
def test_a_job_does_not_start_without_a_limit_that_the_probe_found(tmp_path: Path) -> None:
    if not any(line.startswith("0::") for line in Path("/proc/self/cgroup").read_text().splitlines()):
        pytest.skip("this kernel has no cgroups of version 2")
    group = tmp_path / "cgroup" / "gridtui" / f"gridtui-{tmp_path.name}"
    group.mkdir(parents=True)
    for file in (tmp_path / "cgroup" / "cgroup.procs", group / "cgroup.procs", group / "pids.max"):
        file.touch()
    text = f"box_mount='{tmp_path}/cgroup'\n" + sandbox.build_launcher(build_request(), SandboxLevel.PLAIN)
    result = keep(tmp_path, text, "echo ran", levels="limits tree memory tasks\n", driver="sweep() { :; }\n")
    assert (result.exit, result.out) == (70, "gridtui: cannot create a cgroup: it cannot limit memory\n")


@pytest.mark.slow
def test_a_scope_that_another_keeper_just_asked_for_is_waited_for(tmp_path: Path) -> None:
    """systemd knows its name before its cgroup is there, and makes no second one of that name."""
    if not any(line.startswith("0::") for line in Path("/proc/self/cgroup").read_text().splitlines()):
        pytest.skip("this kernel has no cgroups of version 2")
    scope = tmp_path / "cgroup" / "grid.slice" / "gridtui-jobs.scope"
    programs = tmp_path / "bin"
    for folder in (programs, scope.parent):
        folder.mkdir(parents=True)
    (tmp_path / "cgroup" / "cgroup.procs").touch()
    busctl = programs / "busctl"
    busctl.write_text(
        f"""#!/bin/sh
mkdir {tmp_path}/asked 2>/dev/null && {{
    exec >/dev/null
    (
        sleep 0.3
        mkdir -p {scope}/gridtui-{tmp_path.name}
        cd {scope}
        : >gridtui-{tmp_path.name}/cgroup.procs
        : >cgroup.procs
    ) 2>/dev/null &
}}
echo 'Call failed: Unit gridtui-jobs.scope was already loaded or has a fragment file.' >&2
exit 1
"""
    )
    busctl.chmod(0o755)
    text = f"uid=0 box_mount='{tmp_path}/cgroup'\n" + sandbox.build_launcher(build_request(), SandboxLevel.PLAIN)
    result = keep(tmp_path, text, "exit 3", path=programs, levels="limits scope\n", driver="sweep() { :; }\n")
    assert (result.exit, result.flags) == (3, frozenset({"began"})), result.out
    assert (scope / f"gridtui-{tmp_path.name}" / "cgroup.procs").read_text() == "0\n"


def test_ulimit_applies_without_a_cgroup(tmp_path: Path) -> None:
    text = sandbox.build_launcher(build_request(Needs(memory=1 << 28, disk=1 << 20)), SandboxLevel.PLAIN)
    result = keep(
        tmp_path, text, "ulimit -d; ulimit -c; ulimit -f; ulimit -p", shell="dash" if shutil.which("dash") else "sh"
    )
    data, core, size, tasks = result.out.split()
    assert (data, core, size) == ("unlimited", "0", "2048")
    assert 768 < int(tasks) < 768 + 20_000
    assert os.path.isdir(tmp_path / "spool" / "job" / "tmp")


ORDER = StartRequest(AttemptKey("1ab00001", JobId(1), 1), Spec("true"), node="here")
DRIVE = """
job=$PWD work=$PWD/work unit=gridtui-test
. ./launcher
setsid sleep 60 &
pid=$!
state() { sed 's/.*) \\(.\\).*/\\1/' "/proc/$pid/stat"; }
until [ "$(cat /proc/$pid/comm)" = sleep ]; do :; done
freeze
until [ "$(state)" = T ]; do :; done
mkdir cgroup
echo 0 >cgroup/cgroup.freeze
echo >cgroup/cgroup.procs
printf 'v2 %s\\nv1 \\nheld\\n' "$PWD/cgroup" >box
thaw
state
kill $pid
"""


@pytest.mark.timeout(30)
def test_a_job_frozen_before_it_had_a_cgroup_resumes(tmp_path: Path) -> None:
    (tmp_path / "launcher").write_text(sandbox.build_launcher(ORDER, SandboxLevel.PLAIN))
    done = subprocess.run(["dash", "-c", DRIVE], cwd=tmp_path, capture_output=True, text=True, timeout=25, check=False)
    assert done.stdout == "S\n", done
