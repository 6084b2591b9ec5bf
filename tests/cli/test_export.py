"""`gridtui export` with simulated nodes, and a real Prometheus and promtool."""

from __future__ import annotations

import asyncio
import json
import os
import re
import signal
import socket
import subprocess
import urllib.request
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any
from urllib.parse import urlencode, urlsplit

import pytest
from prometheus_client.parser import text_string_to_metric_families

from benchmarks.prometheus_server import run_prometheus
from gridtui import Fleet
from gridtui.inventory import from_nodes, select
from gridtui.model import Node
from gridtui.servers.exporter.file_sd import list_targets
from gridtui.servers.exporter.server import FleetExporter
from gridtui.settings import Settings
from gridtui.sim import start_process
from tests.waiting import until

from ..program import Program, Running
from .test_usage import refused

pytestmark = pytest.mark.timeout(180)

HOSTILE = 'a"} 1\ngridtui_up{node="b\\'
LOCAL = "ansible_connection=local"
_OPENER = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def fetch(url: str) -> str:
    with _OPENER.open(url, timeout=60) as response:
        return str(response.read().decode())


def parse(text: str, node: str | None = None) -> dict[tuple[str, ...], float]:
    """Return the values by metric name and label values."""
    return {
        (sample.name, *(value for _, value in sorted(sample.labels.items()))): sample.value
        for family in text_string_to_metric_families(text)
        for sample in family.samples
        if node in (None, sample.labels.get("node"))
    }


def promtool(*words: str | Path, text: str = "") -> None:
    done = subprocess.run(["promtool", *words], input=text, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done


def start_exporter(program: Program, *words: str | Path) -> tuple[Running, str]:
    running = program.start("export", "--listen", "127.0.0.1:0", *words)
    return running, until(lambda: re.match(r"(http://\S+)\n", running.so_far().decode()), timeout=90)[1]


@pytest.fixture
def unused() -> Iterator[socket.socket]:
    """Holds a port that refuses connections."""
    with socket.socket() as held:
        held.bind(("127.0.0.1", 0))
        yield held


async def test_prometheus_discovers_targets_and_answers_every_query_of_the_dashboard(
    program: Program, tmp_path: Path, unused: socket.socket
) -> None:
    def verify(simulated: Path) -> None:
        down = program.inventory(f"dead ansible_host=127.0.0.1 ansible_port={unused.getsockname()[1]}", "down")
        running, url = start_exporter(program, "-i", simulated, "-i", down)
        address = urlsplit(url)
        targets = tmp_path / "targets.json"
        labelled = {"ansible_host": "127.0.0.1", "gridtui_labels": {"rack.row": 'a"\\{b}'}}
        program.inventory(json.dumps({"web": {"hosts": {"w1": labelled}}}))
        assert program.run("export", "--file-sd", targets, "--target-port", str(address.port)).status == 0
        dashboard = program.run("export", "--grafana").json
        queries = [target["expr"] for panel in dashboard["panels"] for target in panel["targets"]]
        assert len(queries) > 20
        source, variable = dashboard["templating"]["list"]
        assert {panel["datasource"]["uid"] for panel in dashboard["panels"]} == {f"${{{source['name']}}}"}
        jobs = (
            {"job_name": "gridtui", "static_configs": [{"targets": [address.netloc]}]},
            {
                "job_name": "node",
                "file_sd_configs": [{"files": [str(targets)]}],
                "metric_relabel_configs": [{"action": "drop"}],
            },
        )
        with run_prometheus(tmp_path, *(job | {"scrape_interval": "2s"} for job in jobs)) as server:

            def ask(path: str, **parameters: str) -> Any:
                return json.loads(fetch(f"http://{server}/api/v1/{path}?{urlencode(parameters)}"))["data"]

            def query(text: str, nodes: str = variable["allValue"]) -> Any:
                return ask("query", query=text.replace("$node", nodes))["result"]

            promtool("check", "config", tmp_path / "prometheus.yml")
            (target,) = until(lambda: query('up{job="node"} == 1'), timeout=90)
            assert target["metric"].items() >= {"node": "w1", "groups": ",web,", "label_rack_row": 'a"\\{b}'}.items()
            for text in queries:
                until(partial(query, text), timeout=90)
            until(lambda: [query(text)[0]["value"][1] for text in queries[:3]] == ["3", "1", "1"], timeout=90)
            assert query(queries[0], "(db01|dead)")[0]["value"][1] == "1"
            metric, label = re.findall(r"\w+", variable["query"])[1:]
            assert ask(f"label/{label}/values", **{"match[]": metric}) == ["db01", "dead", "gpu01", "web01"]
        promtool("check", "metrics", text=fetch(url))
        running.send(signal.SIGTERM)
        done = running.wait()
        assert (done.status, done.stdout, done.stderr) == (143, f"{url}\n", "")

    async with start_process(3, tmp_path / "sim", calm=True) as simulation:
        await asyncio.to_thread(verify, simulation.inventory)


async def test_metrics_are_those_of_check_and_end_when_a_node_goes_down(program: Program, tmp_path: Path) -> None:
    async with start_process(3, tmp_path / "sim", calm=True) as simulation:
        selected = ("-i", str(simulation.inventory), "-x", "db01")
        checked = await asyncio.to_thread(program.run, "check", "--format", "prometheus", *selected)
        expected = {key for key in parse(checked.stdout) if "posture" not in key[0]}
        assert ("gridtui_mem_ratio", "web01") in expected
        _, url = await asyncio.to_thread(start_exporter, program, *selected)
        await asyncio.to_thread(until, lambda: parse(fetch(url)).keys() >= expected)
        assert not parse(fetch(url), "db01")
    until(lambda: parse(fetch(url))["gridtui_up", "web01"] == 0, timeout=90)
    states = ("up", "state", "alert", "state_since_seconds", "flapping", "maintenance", "silenced", "acknowledged")
    assert {key[0] for key in parse(fetch(url), "web01")} == {
        f"gridtui_{name}" for name in (*states, "asleep", "blamed", "layer_failed")
    } | {f"gridtui_problem_{name}" for name in ("state", "alert", "since_seconds")}


async def test_a_pending_node_has_no_values_and_its_name_stays_text() -> None:
    fleet = Fleet(from_nodes([Node(HOSTILE + "\udcff", "127.0.0.1")]), Settings())
    async with FleetExporter(fleet, select("@*"), pytest.fail).listen("127.0.0.1", 0) as url:
        text = await asyncio.to_thread(fetch, url)
    promtool("check", "metrics", text=text)
    values = parse(text)
    assert values["gridtui_state", f"{HOSTILE}?"] == 3
    assert not {"gridtui_up", "gridtui_alert", "gridtui_loss_ratio"} & {key[0] for key in values}


def test_the_exporter_follows_the_inventory(program: Program) -> None:
    hosts = program.inventory(f"a {LOCAL}\nb {LOCAL}\nold {LOCAL}", "hosts")
    running, url = start_exporter(program, "-i", hosts, "-x", "old")

    def list_nodes() -> list[str]:
        return [key[1] for key in parse(fetch(url)) if key[0] == "gridtui_state"]

    assert list_nodes() == ["a", "b"]
    hosts.write_text(f"b {LOCAL}\nc {LOCAL}\nold {LOCAL}")
    until(lambda: list_nodes() == ["b", "c"], timeout=90)
    hosts.write_text("[broken")
    until(lambda: b"inventory not reloaded" in running.so_far(), timeout=90)
    assert list_nodes() == ["b", "c"]
    hosts.write_text(f"b {LOCAL}")
    until(lambda: list_nodes() == list_nodes() == ["b"], timeout=90)
    assert running.so_far().count(b"keeping the previous selection") == 1


@pytest.mark.quick
def test_file_sd_resolves_aliases_and_contains_no_secrets(program: Program, tmp_path: Path) -> None:
    (program.home / ".ssh/config").write_text("Host alias\n  HostName 127.0.0.7\n")
    secrets = {"ansible_password": "hunter2", "gridtui_labels": {"job": "render", "api-key": "hunter2"}}
    hosts = {"alias": secrets, "six": {"ansible_host": "::1"}, "here": {"ansible_connection": "local"}}
    program.inventory(json.dumps({"eu": {"children": {"web": {"hosts": hosts}}}}))
    file = tmp_path / "targets.json"
    assert program.run("export", "--file-sd", file).status == 0
    assert json.loads(file.read_text()) == [
        {"targets": ["127.0.0.7:9100"], "labels": {"node": "alias", "groups": ",eu,web,", "label_job": "render"}},
        {"targets": ["[::1]:9100"], "labels": {"node": "six", "groups": ",eu,web,"}},
        {"targets": ["localhost:9100"], "labels": {"node": "here", "groups": ",eu,web,"}},
    ]
    assert file.stat().st_mode & 0o777 == 0o644
    assert program.run("export", "--file-sd", file, "-x", "@web").status == 3
    assert program.run("export", "--file-sd", "-").stdout == file.read_text()


def test_file_sd_skips_an_encrypted_address() -> None:
    warnings: list[str] = []
    node = Node("a", "127.0.0.7", encrypted=frozenset({"address"}))
    assert not list(list_targets([node], 9100, Settings().ssh, warnings.append))
    assert warnings == ["skipped a: its address is encrypted"]


@pytest.mark.quick
def test_a_port_in_use_is_one_line(program: Program, unused: socket.socket) -> None:
    unused.listen()
    address = f"127.0.0.1:{unused.getsockname()[1]}"
    assert f"listen on {address}: address already in use" in refused(program.run("export", "--listen", address), 1)


@pytest.mark.parametrize(
    ("words", "status", "message"),
    [
        ("--listen 9722", 2, "invalid --listen"),
        ("--listen 127.0.0.1:70000", 2, "invalid --listen"),
        ("--grafana --file-sd -", 2, "cannot be combined"),
        ("--listen 127.0.0.1:0 -w nobody", 2, "nobody"),
        ("--listen 127.0.0.1:0 -x localhost", 3, "nothing is selected"),
        ("--file-sd missing/targets.json", 1, "missing/targets.json"),
    ],
)
def test_invalid_input_is_one_line(program: Program, words: str, status: int, message: str) -> None:
    assert message in refused(program.run("export", *words.split()), status)


def test_only_serving_needs_prometheus_client(program: Program, tmp_path: Path) -> None:
    (tmp_path / "prometheus_client.py").write_text("raise ModuleNotFoundError(name='prometheus_client')")
    options: Any = {"env": {"PYTHONPATH": f"{tmp_path}{os.pathsep}{Path(__file__).parents[2]}"}, "fresh": True}
    assert "the extra `export`" in refused(program.run("export", "--listen", "127.0.0.1:0", **options), 1)
    assert parse(program.run("check", "--format", "prometheus", **options).stdout)["gridtui_up", "localhost"] == 1
    assert program.run("export", "--file-sd", "-", **options).json[0]["targets"] == ["localhost:9100"]


def test_policies_determine_the_overall_state(program: Program, unused: socket.socket) -> None:
    program.settings("[policies.all]\nwarn = 0\n")
    hosts = program.inventory(f"dead ansible_host=127.0.0.1 ansible_port={unused.getsockname()[1]}", "hosts")
    _, url = start_exporter(program, "-i", hosts)
    until(lambda: parse(fetch(url))["gridtui_state", "dead"] == 2, timeout=90)
    assert parse(fetch(url))["gridtui_check_state",] == 1


async def test_the_exporter_runs_an_inventory_script_again(tmp_path, monkeypatch):
    monkeypatch.setattr("gridtui.inventory.reload.SCRIPT_INTERVAL", 0)
    answer = tmp_path / "answer"
    script = tmp_path / "nodes.sh"
    script.write_text(f"#!/bin/sh\ncat {answer}\n")
    script.chmod(0o755)
    answer.write_text('{"all": {"hosts": ["a"]}, "_meta": {"hostvars": {}}}')
    fleet = await asyncio.to_thread(Fleet.open, [script])
    following = asyncio.create_task(FleetExporter(fleet, select("@*"), pytest.fail)._follow_inventory())
    answer.with_name("new").write_text(answer.read_text().replace('"a"', '"b"'))
    answer.with_name("new").replace(answer)
    await asyncio.to_thread(until, lambda: list(fleet.nodes) == ["b"])
    following.cancel()
