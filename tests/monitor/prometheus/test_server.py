"""Against a real Prometheus, with synthetic series and with node_exporter on this machine."""

from __future__ import annotations

import asyncio
import threading
import time
import uuid
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from benchmarks.prometheus_server import build_series, describe_machine, run_prometheus, run_server, write_series
from gridtui import Fleet
from gridtui.errors import SelectionError
from gridtui.events import NodeRebooted
from gridtui.inventory import from_nodes, localhost
from gridtui.model import Layer, Node, State, Unsupported
from gridtui.monitor import health
from gridtui.monitor.prometheus import PrometheusError, reader
from gridtui.monitor.prometheus.client import PrometheusClient
from gridtui.settings import MonitorSettings, PrometheusSettings, Settings
from gridtui.tui import Dashboard
from gridtui.tui.kit.states import display_state
from tests.program import Program
from tests.programs import need
from tests.tui.screens import screen_text
from tests.waiting import async_until

pytestmark = pytest.mark.slow

FULL = "node_memory_MemAvailable_bytes 1e6"


@pytest.fixture(scope="module")
def address(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    folder = tmp_path_factory.mktemp("prometheus")
    names = "cpu meminfo loadavg stat time uname os dmi filesystem diskstats netdev pressure"
    options = ["--collector.disable-defaults", *(f"--collector.{name}" for name in names.split())]
    with run_server(folder / "log", need("node_exporter", "prometheus-node-exporter"), *options) as exporter:
        job = {"job_name": "real", "scrape_interval": "1s", "static_configs": [{"targets": [exporter]}]}
        with run_prometheus(folder, job) as found:
            yield found


class Site:
    """The series of one test."""

    def __init__(self, address: str) -> None:
        self.address = address
        self.id = uuid.uuid4().hex
        self.now = int(time.time())
        options = PrometheusSettings(f'job=~"node|copy",test="{self.id}"', interval=0.2)
        self.settings = Settings(monitor=MonitorSettings(f"prometheus={address}"), prometheus=options)

    def write(self, instance: str, text: str, ages: Sequence[int] = (40, 30), **labels: str) -> None:
        times = [self.now - age for age in ages]
        write_series(self.address, build_series(text, times, instance=instance, test=self.id, **labels))

    def scrape(self, name: str, more: str = "", ages: Sequence[int] = (40, 30), **labels: str) -> None:
        # `up` comes last, because a poll may run in between.
        self.write(f"{name}:9100", (describe_machine(name) + more).replace("\nup 1", ""), ages, **labels)
        self.write(f"{name}:9100", "up 1", ages, **labels)

    def open(self, *names: str) -> Fleet:
        return Fleet(from_nodes(Node(name, name, local=True) for name in names), self.settings)


@pytest.fixture
def site(address: str, monkeypatch: pytest.MonkeyPatch) -> Site:
    monkeypatch.setattr(reader, "MIN_STALE_AGE", 200.0)
    monkeypatch.setattr(reader, "CONTACT_TIMEOUT", 60.0)
    monkeypatch.setattr("gridtui.inventory.find", lambda paths: [])
    return Site(address)


def refuse(client: PrometheusClient, *_: Any) -> None:
    raise client.build_error("Connection refused")


@pytest.mark.parametrize("ages", [(2, 1), (200, 80)])
async def test_all_metrics_with_duplicate_scrapes(site: Site, ages: Sequence[int]) -> None:
    more = """
        node_network_receive_bytes_total 999 device=veth1
        node_disk_read_bytes_total 999 device=dm-0
        node_filesystem_size_bytes 9 fstype=nfs mountpoint=/nfs
        node_filesystem_avail_bytes 0 fstype=nfs mountpoint=/nfs
        node_hwmon_temp_celsius 255 chip=coretemp sensor=temp2
        node_hwmon_temp_crit_celsius 95 chip=coretemp sensor=temp1
        node_thermal_zone_temp 60 type=acpitz zone=0
        node_zfs_arc_size 1.5e9
        node_zfs_arc_c_min 0.5e9
        node_systemd_unit_state 1 name=a.service state=failed
        node_systemd_unit_state 0 name=b.service state=failed
        node_reboot_required 1
        node_processes_threads 99
        node_power_supply_info 1 power_supply=BAT0 type=Battery status=Discharging
        node_power_supply_capacity 70 power_supply=BAT0
        node_cpu_info 1 cpu=0 core=0 package=0 model_name=Xeon
        node_cpu_info 1 cpu=1 core=1 package=0 model_name=Xeon
        node_load15 nan"""
    for job in ("node", "copy"):
        site.scrape("a", more, ages, job=job)
    for line in ("GPU_UTIL 80", "FB_USED 256", "FB_FREE 700", "FB_RESERVED 68", "GPU_TEMP 65", "POWER_USAGE 200"):
        site.write("a:9400", f"up 1\nDCGM_FI_DEV_{line} gpu=0 modelName=L4", [1], job="dcgm")
    exam = (await site.open("a").examine())["a"]
    assert exam
    assert exam.sample
    assert exam.facts
    metrics = dict(exam.sample.metrics)
    parts = exam.sample.parts
    assert abs(metrics.pop("clock")) <= parts["clock"].error + 0.002
    assert metrics == pytest.approx({
        "cpu": 25, "cpu.user": 20, "cpu.system": 5, "cpu.iowait": 10, "cpu.steal": 0, "cpu.core": 55,
        "load": 0.5, "load5": 0.4, "load.cpu": 0.125, "procs": 99, "procs.running": 2, "psi.cpu": 5, "psi.io": 2,
        "mem": 12.5, "mem.total": 8e9, "mem.free": 7e9, "mem.unused": 1e9, "mem.used": 1e9,
        "swap": 10, "swap.total": 1e9, "swap.free": 9e8, "swap.used": 1e8,
        "disk": 40, "disk.free": 60e9, "disk.inodes": 10, "disk.read": 1000, "disk.write": 2000, "disk.busy": 10,
        "net.rx": 300, "net.tx": 400, "net.errors": 0.5, "temp": 60, "battery": 70, "battery.on": 1,
        "uptime": site.now - 1e9, "units.failed": 1, "reboot": 1, "gpu": 80, "gpu.count": 1, "gpu.mem": 1 << 30,
        "gpu.mem.free": 700 << 20, "gpu.mem.used": 25, "gpu.temp": 65, "gpu.power": 200,
    }, rel=1e-4)  # fmt: skip
    assert [unit.name for unit in parts["units"]] == ["a.service"]
    assert [sensor.critical for sensor in parts["temperatures"]] == [None, 95]
    assert (exam.facts.gpus, exam.facts.cpu_model, exam.facts.cores, exam.facts.sockets) == (("L4",), "Xeon", 2, 1)


async def test_missing_collectors_are_unsupported(site: Site) -> None:
    site.write("a:9100", "up 1\nnode_load1 2")
    exam = (await site.open("a").examine())["a"]
    assert exam
    assert exam.sample
    assert exam.sample.metrics == {"load": 2}
    assert {name for name, part in exam.sample.parts.items() if not isinstance(part, Unsupported)} == {"target"}


async def test_nodes_without_data_have_a_reason(site: Site) -> None:
    site.scrape("stale", ages=(211, 210))
    site.scrape("gone", ages=(900,))
    site.write("[2001:db8::1]:81", describe_machine("down"), [900])
    site.write("[2001:db8::1]:81", "up 0")
    site.scrape("twin")
    site.write("twin:9100", describe_machine("other"), job="copy")
    report = await site.open("stale", "gone", "down", "twin", "absent").check()
    assert [(node.verdict.state, node.verdict.reasons[0].text.partition(";")[0]) for node in report.nodes] == [
        (State.UNKNOWN, "stale: not scraped for over 3 min"),
        (State.UNKNOWN, "no longer scraped by Prometheus"),
        (State.CRITICAL, "down: Prometheus cannot scrape [2001:db8::1]:81"),
        (State.UNKNOWN, "several machines are twin:9100"),
        (State.UNKNOWN, "not scraped by Prometheus"),
    ]


async def test_checks_count_scrapes_and_report_an_outage_once(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    async def check() -> tuple[State, list[str]]:
        report = await site.open("a").check(damp=True)
        return report.state, [node.name for node in report.all if node.changed]

    site.scrape("a")
    assert await check() == (State.OK, [])
    site.scrape("a", FULL, [20])
    assert [await check(), await check()] == [(State.OK, [])] * 2
    assert (await site.open("a").check()).state is State.CRITICAL
    site.scrape("a", FULL, [10])
    assert await check() == (State.CRITICAL, ["a"])
    with monkeypatch.context() as patch:
        patch.setattr(PrometheusClient, "_post", refuse)
        assert [await check(), await check()] == [(State.UNKNOWN, [health.CONTROLLER]), (State.UNKNOWN, [])]
    assert await check() == (State.CRITICAL, [health.CONTROLLER])


async def test_missing_data_is_a_change_in_the_second_check(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    site.scrape("a", ages=(31, 30))
    await site.open("a").check(damp=True)
    monkeypatch.setattr(reader, "MIN_STALE_AGE", 10.0)
    assert (await site.open("a").check(keep=False)).state is State.UNKNOWN
    assert [(await site.open("a").check(damp=True)).nodes[0].changed for _ in range(3)] == [False, True, False]


@pytest.mark.parametrize("names", [(), ("a", "b")])
async def test_a_server_without_targets_is_one_alert(site: Site, names: Sequence[str]) -> None:
    report = await (site.open(*names) if names else Fleet.open((), site.settings)).check(damp=True)
    assert [node.name for node in report.all if node.changed] == [health.CONTROLLER]


async def test_discovery_has_a_time_limit(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    opened = threading.Event()
    monkeypatch.setattr(reader.PrometheusReader, "list_targets", lambda _: opened.wait())
    fleet = Fleet.open((), site.settings, timeout=0.01)
    opened.set()
    assert "time limit" in (await fleet.check()).all[0].verdict.reasons[0].text


async def test_conditions_without_data_are_rejected(site: Site) -> None:
    site.scrape("a")
    site.write("b:9100", "up 0")
    fleet = site.open("a", "b", "c")
    for exclude, error in {"users>0": "`users` is not available", "cpu>50": "cannot test `cpu` on b,c"}.items():
        with pytest.raises(SelectionError, match=error):
            await fleet.choose(exclude=exclude)
    with pytest.raises(SelectionError, match="`rtt` is not available"):
        await fleet.check(crit=health.parse_thresholds(["rtt=1ms"]))
    assert await fleet.choose("state=up", "cpu>50") == await fleet.choose("cpu<50") == ["a"]
    assert await fleet.choose("state=down") == ["b"]


async def test_functions_run_as_jobs(site: Site, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    site.scrape("a", ages=(60, 0))
    async with site.open("a") as fleet:
        assert await fleet.map(abs, [-2]) == [2]


async def test_monitoring(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    site.scrape("a", ages=(60, 50, 40, 30))
    async with site.open("a", "b") as fleet:
        await async_until(lambda: len(fleet.history("a", "cpu")) > 3, timeout=110)
        for metric, value in {"cpu": 25, "mem": 25, "net.rx": 300, "temp": 50}.items():
            assert fleet.history("a", metric)[0] == pytest.approx(value, rel=1e-4)
        assert display_state(fleet.status("b")).label == "unknown"
        for exclude in ("has=docker", "cpu>1"):
            with pytest.raises(SelectionError, match="Prometheus"):
                await fleet.choose(exclude=exclude)
        assert await fleet.top("b")  # connects although it is not scraped
        site.scrape("a", f"{FULL}\nnode_boot_time_seconds {site.now - 25}", [20])
        await async_until(lambda: fleet.status("a").verdict.reasons, timeout=110)
        site.write("b:9100", "up 0")
        await async_until(lambda: fleet.status("b").verdict.layer is Layer.EXPORTER, timeout=110)
        assert fleet.status("a").verdict.state is State.OK  # two polls, but one scrape
        site.scrape("a", FULL, [10])
        await async_until(lambda: fleet.status("a").verdict.state is State.CRITICAL, timeout=110)
        assert sum(isinstance(event, NodeRebooted) for event in fleet.log()) == 1
        with monkeypatch.context() as patch:
            patch.setattr(PrometheusClient, "_post", refuse)
            await async_until(lambda: fleet.controller and not fleet.select("mem>0"), timeout=110)
            assert not any(fleet.status(name).verdict.alert for name in fleet.nodes)
        await async_until(lambda: not fleet.controller and fleet.select("state=critical") == ["a", "b"], timeout=110)


async def test_new_targets_appear_in_the_dashboard(site: Site) -> None:
    site.scrape("first.invalid")
    fleet = Fleet.open((), site.settings)
    app = Dashboard(fleet)
    try:
        async with app.run_test(size=(120, 40)) as pilot:
            await async_until(lambda: "25%" in screen_text(app) and "RTT" not in screen_text(app), timeout=110)
            recording = fleet.recording
            site.write("second.invalid:9100", "up 0")
            await async_until(lambda: "cannot scrape second.invalid" in screen_text(app), timeout=110)
            await pilot.press("v", "v")
            await async_until(lambda: "P95" in screen_text(app), timeout=110)
            assert "round trip" not in screen_text(app)
            assert recording
            assert fleet.recording == recording
    finally:
        await fleet.close()


def test_commands_without_an_inventory(site: Site, tmp_path: Path) -> None:
    site.scrape("a.invalid", ages=(60, 0), rack="r1", os="linux", note="{{ 1 }}")
    site.write("b.invalid:9100", "up 0")
    site.write("a.invalid:9104", "up 1")
    with Program(tmp_path) as program:
        program.settings(f"prometheus.selector = '{site.settings.prometheus.selector}'")
        program.env["GRIDTUI_SOURCE"] = f"prometheus={site.address}/graph"
        found = [(node["name"], node["state"], node["ping"]) for node in program.run("check", "--json").json["nodes"]]
        assert found == [("a.invalid", "OK", "none"), ("b.invalid", "CRITICAL", "none")]
        assert "Debian" in program.run("facts", "-w", "@node & rack=r1 & label.os=linux & cpu>20").stdout
        assert f"--source prometheus=http://{site.address} check" in program.run("cron").stdout
        wrong = ("--source", f"prometheus={site.address}/wrong")
        assert program.run(*wrong, "events").status == 0
        for command in ("check", "alerts"):
            failed = program.run(*wrong, command)
            assert (failed.status, failed.stdout.count("HTTP 404")) == (3, 1)
        assert "inventory import" in program.run("playbook", "run", "base", "--check").stderr
        imported = program.run("inventory", "import").stdout
        assert "{" not in imported
        assert program.run("-i", program.inventory(imported), "check", "-w", "rack=r1").status == 0
        for words in (["doctor"], ["ack", "b.invalid"]):
            failed = program.run("-i", program.inventory(imported), *wrong, *words)
            assert "HTTP 404" in failed.stdout + failed.stderr


async def test_node_exporter_agrees_with_the_probes(site: Site) -> None:
    fleet = Fleet(localhost(), replace(site.settings, prometheus=PrometheusSettings('job="real"')))
    theirs = None
    while not (theirs and theirs.sample and "cpu" in theirs.sample.metrics):
        await asyncio.sleep(0.3)
        with suppress(PrometheusError):  # until the first scrape
            theirs = (await fleet.examine())["localhost"]
    ours = (await Fleet(localhost(), Settings()).examine(facts=True))["localhost"]
    assert ours
    assert ours.sample
    for name in ("hostname", "os", "os_version", "os_name", "kernel", "arch", "cpus", "memory", "vendor"):
        assert getattr(theirs.facts, name) == getattr(ours.facts, name)
    expected = ours.sample.metrics
    found = theirs.sample.metrics
    assert {name for name in expected if name.startswith(("cpu", "load", "mem", "swap", "psi", "net"))} <= found.keys()
    for name, tolerance in {
        "mem.total": 0,
        "swap.total": 0,
        "mem": 25,
        "load15": 3,
        "uptime": 120,
        "clock": 30,
    }.items():
        assert found[name] == pytest.approx(expected[name], abs=tolerance)
    mounts = {item.mount: item for item in ours.sample.parts["filesystems"]}
    if mounts["/"].type != "overlay":  # which the exporter omits
        root = next(item for item in theirs.sample.parts["filesystems"] if item.mount == "/")
        assert (root.size, root.percent) == (mounts["/"].size, pytest.approx(mounts["/"].percent, abs=5))
