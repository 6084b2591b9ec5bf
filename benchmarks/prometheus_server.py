"""A real Prometheus on loopback that receives synthetic node_exporter series by remote write.

For tests and benchmarks.
"""

from __future__ import annotations

import http.client
import json
import re
import struct
import subprocess
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from pathlib import Path

Series = tuple[Mapping[str, str], Sequence[tuple[float, float]]]
"""Labels, and pairs of time and value."""

MACHINE = """
up 1
scrape_duration_seconds 0.02
node_os_info 1 id=debian version_id=12 pretty_name=Debian
node_load1 0.5
node_load5 0.4
node_load15 0.3
node_procs_running 2
node_memory_MemTotal_bytes 8e9
node_memory_MemAvailable_bytes 6e9
node_memory_MemFree_bytes 1e9
node_memory_Buffers_bytes 1e8
node_memory_Cached_bytes 4e9
node_memory_SwapTotal_bytes 1e9
node_memory_SwapFree_bytes 9e8
node_pressure_cpu_waiting_seconds_total 0.05
node_pressure_io_waiting_seconds_total 0.02
node_disk_read_bytes_total 1000 device=sda
node_disk_written_bytes_total 2000 device=sda
node_disk_io_time_seconds_total 0.1 device=sda
node_network_receive_bytes_total 300 device=eth0
node_network_transmit_bytes_total 400 device=eth0
node_network_receive_errs_total 0 device=eth0
node_network_receive_drop_total 0.5 device=eth0
node_network_transmit_errs_total 0 device=eth0
node_network_transmit_drop_total 0 device=eth0
node_filesystem_size_bytes 110e9 device=/dev/sda1 fstype=ext4 mountpoint=/
node_filesystem_free_bytes 70e9 device=/dev/sda1 fstype=ext4 mountpoint=/
node_filesystem_avail_bytes 60e9 device=/dev/sda1 fstype=ext4 mountpoint=/
node_filesystem_files 1000 device=/dev/sda1 fstype=ext4 mountpoint=/
node_filesystem_files_free 900 device=/dev/sda1 fstype=ext4 mountpoint=/
node_filesystem_readonly 0 device=/dev/sda1 fstype=ext4 mountpoint=/
node_hwmon_temp_celsius 50 chip=coretemp sensor=temp1
node_systemd_units 0 state=failed
""" + "".join(
    f"node_cpu_seconds_total {share} cpu={cpu} mode={mode}\n"
    for cpu, user in enumerate((0.1, 0.1, 0.1, 0.5))
    for mode, share in {"user": user, "system": 0.05, "iowait": 0.1, "idle": 0.85 - user}.items()
)
"""Lines of metric, value and labels. The value of a counter is its rate."""


def build_series(text: str, times: Sequence[float], **target: str) -> Iterator[Series]:
    """Of two lines for one series, the later one counts."""
    lines = {(name, *labels): float(value) for name, value, *labels in filter(None, map(str.split, text.splitlines()))}
    for (name, *pairs), value in lines.items():
        labels = {"__name__": name, "job": "node", **target, **dict(pair.split("=") for pair in pairs)}
        grows = name.endswith(("_total", "node_time_seconds"))
        yield labels, [(when, value * when if grows else value) for when in times]


def describe_machine(nodename: str) -> str:
    uname = f"node_uname_info 1 nodename={nodename} release=6.1 machine=x86_64"
    return f"{MACHINE}{uname}\nnode_time_seconds 1\nnode_boot_time_seconds 1e9\n"


@contextmanager
def run_server(log: Path, *argv: str, ready: str = "") -> Iterator[str]:
    """Run Prometheus or an exporter, and yield its address."""
    with log.open("wb") as file, subprocess.Popen([*argv, "--web.listen-address=127.0.0.1:0"], stderr=file) as process:
        try:
            while ready not in (text := log.read_text()) or not (found := re.search(r"127\.0\.0\.1:[1-9]\d+", text)):
                if process.poll() is not None:
                    raise RuntimeError(log.read_text())
                time.sleep(0.05)
            yield found[0]
        finally:
            process.kill()


@contextmanager
def run_prometheus(folder: Path, *jobs: Mapping[str, object]) -> Iterator[str]:
    (folder / "prometheus.yml").write_text(json.dumps({"scrape_configs": jobs}))
    files = (f"--config.file={folder}/prometheus.yml", f"--storage.tsdb.path={folder}/data")
    options = (*files, "--web.enable-remote-write-receiver")
    with run_server(folder / "prometheus.log", "prometheus", *options, ready="Server is ready") as address:
        yield address


def write_series(address: str, series: Iterable[Series]) -> None:
    """Send a WriteRequest of remote write 1.0: protocol buffers in one literal block of Snappy."""
    messages = []
    for labels, points in series:
        parts = [_field(1, _field(1, name.encode()) + _field(2, labels[name].encode())) for name in sorted(labels)]
        parts += [_field(2, struct.pack("<BdB", 9, value, 16) + _varint(round(when * 1000))) for when, value in points]
        messages.append(_field(1, b"".join(parts)))
    body = b"".join(messages)
    with closing(http.client.HTTPConnection(address)) as connection:
        connection.request("POST", "/api/v1/write", _varint(len(body)) + struct.pack("<BI", 252, len(body) - 1) + body)
        error = connection.getresponse().read()
        if error:
            raise RuntimeError(error)


def _field(number: int, data: bytes) -> bytes:
    return bytes([number << 3 | 2]) + _varint(len(data)) + data


def _varint(number: int) -> bytes:
    return bytes([number]) if number < 128 else bytes([number & 127 | 128]) + _varint(number >> 7)
