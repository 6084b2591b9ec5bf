"""Fake GPUs with the real loop and launcher in real shells: problems, the board, placement and a job's devices."""

import json
import os
import shutil
import subprocess
from contextlib import contextmanager
from dataclasses import replace

import pytest

from gridtui.errors import UsageError
from gridtui.fleet import gpus
from gridtui.jobs import sandbox
from gridtui.jobs.model import Needs, Sandbox, SandboxLevel, Spec
from gridtui.jobs.placement import plan
from gridtui.jobs.placement.rules import find_obstacles
from gridtui.jobs.queue.schema import decode_spec, encode_spec
from gridtui.jobs.spec import parsers
from gridtui.model import State, Unsupported, Verdict, name_gpu
from gridtui.monitor.gpus import MAX_GAP, track_idle
from gridtui.monitor.health import CheckReport, NodeReport
from gridtui.monitor.probes import Tier
from gridtui.monitor.probes.gpus import Gpu, GpuProcess, read_faults
from gridtui.playbooks.catalogue import shipped
from gridtui.servers.exporter.families import build_families
from tests.lab import fake_gpus
from tests.waiting import until

from ...jobs.placement.builders import NOW, nothing, submission
from ...jobs.placement.builders import node as empty_offer
from ...jobs.placement.test_offers import made, status
from ...jobs.sandbox.keeper import keep
from ...jobs.sandbox.test_launcher import build_request
from .test_loop import LOOP, SHELLS, first_in_path, node, replaced

KEY = "0abcdef0.12.3.1"
APU = {"vendor": "apu", "memory": 2048}


def sample(root, cards, fault="", shell=("sh",), change=bytes, ticks=1):
    with probing(root, cards, fault, shell, change) as here:
        return [here.ask(Tier.GPU) for _ in range(ticks)][-1].parts


def move_paths(text, root):
    for path in (b"/sys/class/drm", b"/sys/class/kfd", b"/sys/bus/pci", b"/proc/driver"):
        text = text.replace(path, bytes(root) + path)
    return text


def probing(root, cards, fault="", shell=("sh",), change=bytes):
    def move(text):
        return change(first_in_path(root / "bin")(move_paths(text, root)))

    fake_gpus.install(root, cards, fault)
    return node(*shell, "-c", LOOP, change=move, env={**os.environ, "GRIDTUI_CLAIMS": str(root / "claims")})


@contextmanager
def running(*commands, env=None):
    """Start shells that wait, under the names and with the arguments of these commands."""
    arguments = [[name, "-c", "read _", *rest] for name, *rest in map(str.split, commands)]
    processes = [subprocess.Popen(one, executable="/bin/sh", stdin=subprocess.PIPE, env=env) for one in arguments]
    try:
        yield [process.pid for process in processes]
    finally:
        for process in processes:
            process.communicate()


def offer(parts, name="n1"):
    return empty_offer(name, 32, gpus=made(status(parts={"gpus": parts["gpus"]})).gpus)


def place(parts, needs, count=9):
    return [
        ",".join(map(name_gpu, one.gpus))
        for one in plan([submission(1, count, needs=needs)], [offer(parts)], nothing, {}, NOW)
    ]


@pytest.mark.parametrize("shell", SHELLS)
def test_the_board_names_users_jobs_and_idle_cards(tmp_path, shell):
    (tmp_path / "claims").mkdir()
    for name in (
        f"0,{KEY},ada,{os.getpid()},1,1000,0,1",
        f"0,0abcdef0.13.-.1,bo,{os.getpid()},1,0,0,4",
        f"0,{KEY},gone,99999999,1,0,0,2",
    ):
        (tmp_path / "claims" / name).touch()
    with (
        running("python <b>x</b> --token=hunter22", "/usr/bin/ptyxis") as (own, display),
        running("train", env={"GRIDTUI_UNIT": f"gridtui-{KEY}"}) as (job,),
    ):
        cards = [
            {"processes": {own: 11000}, "name": "<i>A</i>"},
            {"processes": {job: 9000}, "load": 97},
            {"processes": {display: 400}, "types": {display: "C+G"}, "load": 5},
            {"processes": {99999999: 10}, "load": 50},
            {"load": 30},
            {"used": 11000},
            {"vendor": "amd", "processes": {own: 100}, "load": 40},
            APU,
        ]
        parts = sample(tmp_path, cards, shell=shell, ticks=2)
    assert len((tmp_path / "calls").read_text().splitlines()) == 5, "the types are asked for once"
    idle = track_idle(track_idle({}, parts["gpus"], 0), parts["gpus"], 600)
    board = gpus.Board(0, gpus.list_cards("n1", parts, idle))
    rows = [row for card in board.cards for row in gpus.format_rows(card)]
    me = parts["gpus"][0].processes[0].user
    assert [(row[1], row[3], row[7], row[11]) for row in rows] == [
        ("0", "idle 10 min", me, ""),
        ("1", "busy", "ada", "12.3"),
        ("2", "free", "", ""),
        ("3", "busy", "(hidden)", ""),
        ("4", "busy", "bo", "13"),
        ("5", "busy", "", ""),
        ("amd0", "busy", me, ""),
        ("amd1", "integrated", "", ""),
    ]
    assert rows[0][-1].endswith("<b>x</b> --token=***") and board.list_hiding() == ["n1"]
    assert board.total_users()[0] == gpus.UserTotal(me, 2, 1, 11100 << 20)
    page = gpus.format_page(board, board.cards)
    assert "&lt;i&gt;A" in page and "<i>" not in page and "token" not in page
    assert "hunter22" not in json.dumps([*map(gpus.build_card_document, board.cards)]) + repr(parts["gpus"])
    report = CheckReport(0, 0, (NodeReport(Verdict("n1", State.OK, 0), parts=parts),))
    (held,) = [family for family in build_families(report) if family.name == "gridtui_card_user_memory_bytes"]
    assert held.samples[("node", "n1"), ("gpu", "1"), ("model", "NVIDIA RTX A5000"), ("user", "ada")] == 9000 << 20


def test_a_detached_shell_is_shown_with_its_end_also_beside_its_processes(tmp_path):
    (tmp_path / "claims").mkdir()
    for name in f"0,{KEY},ada,{os.getpid()},1,1000,0,0+1", f"0,{KEY},detached,{os.getpid()},1,7500":
        (tmp_path / "claims" / name).touch()
    with running("kernel", env={"GRIDTUI_UNIT": f"gridtui-{KEY}"}) as (kernel,):
        cards = gpus.list_cards("n1", sample(tmp_path, [{"processes": {kernel: 9000}}, {}, {}]))
    rows = [(row[1], row[7], row[11], row[12]) for card in cards for row in gpus.format_rows(card)]
    shell = "ada", "12.3", "detached shell, ends in 2 h 5 min"
    assert rows == [("0", *shell), ("0", "ada", "12.3", "kernel -c read _"), ("1", *shell), ("2", "", "", "")]


@pytest.mark.parametrize(
    ("pid", "load", "pause", "seconds"), [(1, 0, 60, 60), (2, 0, 60, 0), (1, 50, 60, None), (1, 0, MAX_GAP + 1, 0)]
)
def test_idle_time_needs_the_same_holder_in_all_samples(pid, load, pause, seconds):
    card = Gpu("A", "GPU-a", 0.0, processes=(GpuProcess(1),))
    later = (replace(card, share=load, processes=(GpuProcess(pid),)),)
    (found,) = gpus.list_cards("n1", {"gpus": later}, track_idle(track_idle({}, (card,), 0), later, pause))
    assert found.idle == seconds


@pytest.mark.parametrize(
    ("cards", "fault", "problem", "usable"),
    [
        ([{}, {}, APU], "mismatch", "fix: reboot to load the new driver", []),
        ([APU], "mismatch", "fix: reboot to load the new driver", []),
        ([{}], "unloaded", "the NVIDIA driver is not loaded", []),
        ([{}], "hangs", "nvidia-smi does not answer", []),
        ([{"fault": "unlisted"}], "", "nvidia-smi fails: No devices were found", []),
        ([{}, {"fault": "lost"}, {}], "", "GPU 0000:02:00.0 does not respond", ["0", "2"]),
        ([{"fault": "unlisted"}, {}], "", "GPU 0000:01:00.0 is on the PCI bus", ["0"]),
        ([{"fault": "ecc"}, {}], "", "GPU 0 (NVIDIA RTX A5000) has 2 uncorrected ECC errors", ["1"]),
        ([{"fault": "hot"}, {}], "", "too hot", ["1"]),
        ([{"mig": []}], "", "has MIG on, but no instances", []),
        ([{"fault": "vfio"}, {}], "", "", ["0"]),
        ([{"vendor": "amd"}], "unloaded", "", ["0"]),
        ([{}], "old", "", ["0"]),
        ([{"vendor": "jetson"}], "", "", ["0"]),
        ([{"vendor": "intel"}, {"vendor": "amd"}, APU], "", "", ["0"]),
        ([{"mig": [{"memory": 9728, "processes": {1: 5}}, {"memory": 9728}]}, {}], "", "", ["0:1", "1"]),
        ([{"used": 3000}, {"used": 11000}, {}, {"processes": {1: 200}}], "", "", ["2", "0"]),
    ],
)
def test_faults_are_named_and_only_working_free_cards_get_jobs(tmp_path, cards, fault, problem, usable):
    hurry = replaced((b"NVIDIA_TIMEOUT=30", b"NVIDIA_TIMEOUT=0.5")) if fault == "hangs" else bytes
    parts = sample(tmp_path, cards, fault, change=hurry, ticks=2)
    assert len((tmp_path / "calls").read_text().splitlines()) <= 6
    problems = [reading.text for reading in read_faults(parts["gpus"]).values() if reading.value]
    assert len(problems) == bool(problem) and problem in "".join(problems)
    assert place(parts, Needs(gpus=1)) == usable
    if not usable:
        assert problem in find_obstacles(submission(needs=Needs(gpus=1)).spec, offer(parts), True, NOW)[0]


DESKTOP = {"processes": {1: 183, 2: 25}, "types": {1: "C+G", 2: "C+G"}, "used": 2000}
USES = (
    ({}, "0"),
    ({"load": 100}, "1"),  # an L40S without persistence mode
    ({"load": 100, "used": 500}, ""),
    (DESKTOP, "3"),
    (DESKTOP | {"load": 60}, ""),
    (DESKTOP | {"used": 5000}, ""),
    ({"processes": {3: 160}}, ""),
    ({"processes": {4: 1500}, "types": {4: "C+G"}}, ""),
    ({"processes": {99999999: 30}, "names": {99999999: "nvidia-cuda-mps-server"}}, "8"),
    ({"memory": 4096, "used": 2500}, ""),
    ({"vendor": "amd"}, "amd0"),
    ({"vendor": "amd", "processes": {6: 100}}, ""),
    ({"vendor": "amd", "used": 9000}, ""),
    ({"vendor": "amd", "used": 900, "load": 90}, ""),
)
MIG = [{"memory": 9728, "processes": {1: 500}}, {"memory": 9728}, {"memory": 40192, "used": 5000}]


@pytest.mark.parametrize("awk", ["mawk", "gawk", "busybox"])
@pytest.mark.parametrize(
    "uses", [USES, [({"mig": MIG}, "0:1"), (DESKTOP | {"processes": {2: 25}}, "1")], [({"vendor": "spark"}, "0")]]
)
def test_the_board_placement_and_the_node_agree_on_free_cards(tmp_path, uses, awk):
    """The node's own script decides for backlogs, `sleep` and reboots."""
    parts = sample(tmp_path, [card for card, _ in uses])
    free = {name for _, name in uses} - {""}
    assert {card.label for card in gpus.list_cards("n1", parts) if card.state == "free"} == free
    assert set(place(parts, Needs(gpus=1))) == free
    (tmp_path / "bin/awk").symlink_to(shutil.which(awk))
    script = move_paths((shipped() / "roles/reboot/files/gpus.sh").read_bytes(), tmp_path) + b"list_gpu_uses"
    env = {"PATH": f"{tmp_path}/bin:{os.defpath}"}
    rows = map(str.split, subprocess.check_output(["sh", "-c", script], env=env, text=True).splitlines())
    assert {name_gpu(int(number)) for number, use in rows if use == "free"} == free


def test_a_gpu_without_its_own_memory_offers_the_main_memory(tmp_path):
    parts = sample(tmp_path, [{"vendor": "spark"}])
    assert parts["gpus"][0].memory == os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    assert [place(parts, Needs(gpus=1, gpu_memory=size)) for size in (1 << 20, 1 << 50)] == [["0"], []]


@pytest.mark.parametrize("shell", SHELLS)
def test_a_slow_nvidia_smi_delays_only_the_first_sample(tmp_path, shell):
    def read_load():
        return here.ask(Tier.GPU).metrics["gpu"]

    with probing(
        tmp_path, [{"load": 7}], shell=shell, change=replaced((b"SLOW_NVIDIA_SECONDS=3", b"SLOW_NVIDIA_SECONDS=0"))
    ) as here:
        assert read_load() == 7
        fake_gpus.install(tmp_path, [{"load": 8}])
        assert read_load() == 7
        until(lambda: read_load() == 8)


@pytest.mark.parametrize("pgrep", ["no-such-program", "pgrep --no-such-option"])
def test_cards_are_read_without_a_recent_pgrep(tmp_path, pgrep):
    change = replaced((b"pgrep -c -r D", pgrep.encode()))
    with probing(tmp_path, [{"load": 7}], change=change) as here:
        assert here.ask(Tier.GPU).metrics["gpu"] == 7


def test_a_node_without_gpus_runs_nothing(tmp_path):
    trace = replaced((b"cd /;", f"cd /; exec 2>{tmp_path}/trace; set -x;".encode()))
    assert sample(tmp_path, [{"vendor": "intel"}], change=trace)["gpus"] == Unsupported("no GPU")
    assert not {"pgrep", "ps", "readlink", "run_nvidia_smi", "print_gpu_processes", "print_gpu_claims"} & {
        line.split()[1] for line in (tmp_path / "trace").read_text().splitlines() if line.startswith("+ ")
    }


def test_cards_are_shared_or_chosen_on_request(tmp_path):
    parts = sample(tmp_path, [{}, {}, APU])
    assert place(parts, Needs(gpus=0.25)) == ["0"] * 4 + ["1"] * 4
    assert place(parts, Needs(gpu_id="amd0")) == ["amd0"] and place(parts, Needs(gpu_id="1,0")) == ["0,1"]
    lots = [submission(1, 3, needs=Needs(gpus=0.3), priority=1), submission(2, 9, needs=Needs(gpus=1))]
    placed = plan(lots, [offer(parts, "a"), offer(parts, "b")], nothing, {}, NOW)
    assert [(one.node, *one.gpus) for one in placed[:3]] == [("a", 0)] * 3
    assert sorted((one.node, *one.gpus) for one in placed[3:]) == [("a", 1), ("b", 0), ("b", 1)]


SHOW = "echo $CUDA_VISIBLE_DEVICES/${HIP_VISIBLE_DEVICES-unset}/${ROCR_VISIBLE_DEVICES-unset}/$GRIDTUI_GPU_UUIDS"


def launch(root, cards, numbers, level, command, levels="limits ulimit\n"):
    fake_gpus.install(root, cards)
    for name in ("bwrap", "docker", "nvidia-container-runtime-hook"):
        (root / "bin" / name).write_text(f'#!/bin/sh\n{SHOW} "$*" >>{root}/told\n')
    (root / "bin" / "nvidia-modprobe").write_text(f"#!/bin/sh\n: >{root}/dev/nvidia-uvm\n")
    for path in (root / "bin").iterdir():
        path.chmod(0o755)
    places = f"box_dev={root}/dev box_sys={root}/sys box_nvidia={root}/proc/driver/nvidia/gpus\n"
    launcher = sandbox.build_launcher(build_request(box=Sandbox(image="image"), gpus=numbers), level)
    folder = root / f"job{os.getpid()}"  # it names the job, whose end kills all processes of that name
    return keep(folder, places + launcher, command, path=root / "bin", levels=levels).out


UUID = "GPU-00000001-aaaa-bbbb-cccc-0123456789ab"
NVIDIA = f"unset/unset/{UUID}"
AMD = [{"vendor": "intel"}, {"vendor": "amd"}, {"vendor": "amd"}]


@pytest.mark.parametrize(
    ("cards", "numbers", "plain", "sandboxed", "devices"),
    [
        ([{}, {}], (1,), f"1/{NVIDIA}", f"0/{NVIDIA}", "nvidia-uvm nvidia0 nvidiactl"),
        ([{"fault": "unlisted"}, {}], (0,), f"0/{NVIDIA}", None, "nvidia-uvm nvidia0 nvidiactl"),
        ([{"fault": "lost"}, {}], (1,), f"{UUID}/{NVIDIA}", None, "nvidia-uvm nvidia0 nvidiactl"),
        ([{"mig": []}, {}], (1,), f"{UUID}/{NVIDIA}", None, "nvidia-uvm nvidia0 nvidiactl"),
        (
            [{"mig": [{}, {}]}, {}],
            (1001,),
            "MIG-0-1/unset/unset/MIG-0-1",
            None,
            "nvidia-caps/nvidia-cap12 nvidia-uvm nvidia1 nvidiactl",
        ),
        ([{"vendor": "jetson"}], (0,), "0/unset/unset/", None, "nvgpu/igpu0/ctrl nvidia-uvm nvidiactl nvmap"),
        ([{"vendor": "wsl"}] * 2, (1,), f"1/{NVIDIA}", None, "dxg nvidia-uvm"),
        (AMD, (1,), "0/0/1/", "0/0/0/", "dri/renderD130 kfd"),
        (AMD, (0, 1), "0,1/0,1/0,1/", None, "dri/renderD129 dri/renderD130 kfd"),
        (AMD, (), "-1/-1/-1/", None, ""),
        ([{}], (), "-1/unset/unset/", None, ""),
        ([{}, APU], (500,), "0/0/0/", None, "dri/renderD129 kfd"),
        ([], (0,), "0/unset/unset/", None, "nvidia-uvm"),
    ],
)
def test_a_job_gets_its_own_devices(tmp_path, cards, numbers, plain, sandboxed, devices):
    assert launch(tmp_path / "plain", cards, numbers, SandboxLevel.PLAIN, SHOW) == f"{plain}\n"
    launch(tmp_path, cards, numbers, SandboxLevel.BWRAP, "")
    words = (tmp_path / "told").read_text().split()
    assert words[0] == (sandboxed or plain)
    bound = [words[at + 1].removeprefix(f"{tmp_path}/dev/") for at, word in enumerate(words) if word == "--dev-bind"]
    assert sorted(bound) == devices.split()


def test_docker_gets_gpus_without_cdi(tmp_path):
    launch(tmp_path, [{}, {}], (0, 1), SandboxLevel.CONTAINER, "", "limits ulimit\nengine docker\n")
    assert '--security-opt label=disable --gpus "device=0,1"' in (tmp_path / "told").read_text()


@pytest.mark.parametrize(
    ("gpus_", "ids", "needs"),
    [
        ("0.25", "", Needs(gpus=1, gpu_share=0.25)),
        ("2", "", Needs(gpus=2)),
        ("", "0, 1:3", Needs(gpus=2, gpu_id="0,1:3")),
    ]
    + [(text, "", None) for text in ("1.5", "0.0", "0.001", "-1", "half")]
    + [("", text, None) for text in ("gpu0", "0,", "007")],
)
def test_requests(gpus_, ids, needs):
    def parse():
        return Needs(gpus=parsers.parse_gpus(gpus_ or "0"), gpu_id=ids and parsers.parse_gpu_ids(ids))

    if needs:
        assert decode_spec(encode_spec(Spec("true", needs=parse()))).needs == needs
    else:
        with pytest.raises(UsageError):
            parse()


@pytest.mark.parametrize(
    ("card", "unreachable", "is_unused"),
    [
        (Gpu("L40S", share=0.0), {}, True),
        (Gpu("L40S", share=0.0), {"n2": "no reply"}, False),
        (Gpu("L40S", share=92.0), {}, False),  # its process is not visible
        (Gpu("L40S", state=State.CRITICAL, problem="does not respond"), {}, False),
    ],
)
def test_cards_count_as_unused_only_if_they_were_seen_so(card, unreachable, is_unused):
    assert gpus.Board(0, [gpus.Card("n1", card)], unreachable).is_unused == is_unused
