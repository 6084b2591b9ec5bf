"""The PromQL queries. Each joins many expressions and names their results in the label `FIELD`.

Results are aggregated by node and device, so a node that two jobs or replicas scrape counts once. Rates use the last two scrapes.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Mapping

from ...errors import SettingsError
from ...model import clean
from ...settings import PrometheusSettings
from ..probes import devices, filesystems

FIELD = "gridtui_field"
MAX_WINDOW = 300
"""Seconds that are searched for two scrapes."""
MAX_SENSORS = 16
"""Per node, the hottest."""
PRESSURES = ("cpu_waiting", "memory_waiting", "io_waiting", "memory_stalled", "io_stalled")
"""In the order of `probes.pressure.Pressure`."""

_MEMORY = ("MemTotal", "MemAvailable", "MemFree", "Buffers", "Cached", "SwapTotal", "SwapFree")
_GAUGES = ("load1", "load5", "load15", "procs_running", "processes_threads", "reboot_required")
_SPACE = ("size_bytes", "free_bytes", "avail_bytes", "files", "files_free")
_GPU = ("GPU_UTIL", "FB_USED", "FB_FREE", "FB_RESERVED", "GPU_TEMP", "POWER_USAGE")
_DISK = f"device!~{json.dumps(devices.NOT_A_DISK.pattern.decode())}"
_NET = f"device!~{json.dumps(devices.NOT_A_NET.pattern.decode())}"
_IDLE = 'mode=~"idle|iowait"'
_TRAFFIC = {
    "disk.read": ("disk_read_bytes", _DISK),
    "disk.write": ("disk_written_bytes", _DISK),
    "net.rx": ("network_receive_bytes", _NET),
    "net.tx": ("network_transmit_bytes", _NET),
}

_LABEL = r"[A-Za-z_][A-Za-z0-9_]*"
_MATCHER = re.compile(rf"""\s*(({_LABEL})\s*(?:=~|!~|!=|=)\s*(?:"(?:[^"\\\n]|\\.)*"|'(?:[^'\\\n]|\\.)*'))\s*(?:,|$)""")


def _join(fields: Mapping[str, str]) -> str:
    return " or ".join(f'label_replace({text}, "{FIELD}", "{name}", "", "")' for name, text in fields.items())


class QueryBuilder:
    def __init__(self, settings: PrometheusSettings) -> None:
        """Raises SettingsError."""
        self.label = settings.label
        selector = settings.selector.strip().removeprefix("{").removesuffix("}").strip()
        if not re.fullmatch(_LABEL, self.label):
            raise SettingsError(f"invalid prometheus.label `{clean(self.label, 80)}`", hint="try `instance`")
        if _MATCHER.sub("", selector):
            raise SettingsError(f"invalid prometheus.selector `{clean(selector, 80)}`", hint="""try 'job="node"'""")
        self._matchers: list[tuple[str, str]] = _MATCHER.findall(selector)

    def _select(self, metric: str, *matchers: str) -> str:
        return f"{metric}{{{','.join([*(text for text, _ in self._matchers), *matchers])}}}"

    def _aggregate(self, operator: str, text: str, *labels: str) -> str:
        return f"{operator} by ({','.join((self.label, *labels))}) ({text})"

    def _max(self, text: str, *labels: str) -> str:
        return self._aggregate("max", text, *labels)

    def _gauge(self, name: str, *labels: str) -> str:
        return self._max(self._select(f"node_{name}"), *labels)

    def _rate(self, window: int, name: str, *matchers: str) -> str:
        return f"irate({self._select(f'node_{name}_total', *matchers)}[{window}s])"

    def build_targets(self) -> str:
        up = self._select("up")
        clock = self._select("node_time_seconds")
        return _join(
            {
                "up": f"timestamp({up}) and {up} == 1",
                "down": f"timestamp({up}) and {up} == 0",
                "gone": f"count_over_time({up}[1h]) unless {up}",
                "name": self._gauge("uname_info", "job", "instance", "nodename")
                + f" or on ({self.label},job,instance) {self._gauge('load1', 'job', 'instance')}",
                # The quotient is the time between the last two scrapes.
                "interval": self._max(f"idelta({clock}[{MAX_WINDOW}s]) / irate({clock}[{MAX_WINDOW}s]) > 0"),
            }
        )

    def build_past_names(self, instances: Iterable[str]) -> str:
        pattern = "|".join(re.sub(r"[\\.+*?()|\[\]{}^$]", r"\\\g<0>", clean(instance)) for instance in instances)
        names = self._select("node_uname_info", f"instance=~{json.dumps(pattern, ensure_ascii=False)}")
        return self._max(f"count_over_time({names}[1d])", "job", "instance", "nodename")

    def build_samples(self, window: int) -> list[str]:
        groups = (self._cpu(window), self._system(), self._devices(window), self._space(), self._hardware())
        return [_join(fields) for fields in groups]

    def _cpu(self, window: int) -> dict[str, str]:
        idle = self._select("node_cpu_seconds_total", 'mode="idle"')
        return {
            "mode": self._aggregate("sum", self._rate(window, "cpu_seconds"), "mode") + " > 0",
            "core": self._max(f"1 - sum without (mode) ({self._rate(window, 'cpu_seconds', _IDLE)})"),
            "cpus": self._max(f"count without (cpu) ({idle})"),
            **{name: self._max(self._rate(window, f"pressure_{name}_seconds")) for name in PRESSURES},
        }

    def _system(self) -> dict[str, str]:
        clock = self._select("node_time_seconds")
        failed = self._select("node_systemd_unit_state", 'state="failed"')
        return {
            **{name: self._gauge(name) for name in _GAUGES},
            **{name: self._gauge(f"memory_{name}_bytes") for name in _MEMORY},
            "arc": f"{self._gauge('zfs_arc_size')} - {self._gauge('zfs_arc_c_min')}",
            "uptime": self._max(f"{clock} - {self._select('node_boot_time_seconds')}"),
            "clock": self._max(f"{clock} - timestamp({clock})"),
            "duration": self._max(f"{self._select('scrape_duration_seconds')} and {clock}"),
            "failed": self._max(self._select("node_systemd_units", 'state="failed"')) + f" or {self._max(failed)}",
            "unit": self._max(f"{failed} == 1", "name"),
        }

    def _devices(self, window: int) -> dict[str, str]:
        errors = (f"network_{way}_{kind}" for way in ("receive", "transmit") for kind in ("errs", "drop"))
        rates = {
            **{name: self._rate(window, *counter) for name, counter in _TRAFFIC.items()},
            "disk.busy": f"clamp_max(100 * {self._rate(window, 'disk_io_time_seconds', _DISK)}, 100)",
            "net.errors": " + ".join(self._rate(window, name, _NET) for name in errors),
        }
        return {name: self._max(text, "device") for name, text in rates.items()}

    def _space(self) -> dict[str, str]:
        kinds = (f'fstype=~"{filesystems.LOCAL_TYPES}"', 'fstype=~"tmpfs|overlay",mountpoint=~"/|/tmp"')
        return {
            name: self._max(
                " or ".join(self._select(f"node_filesystem_{name}", kind) for kind in kinds),
                *("mountpoint", "fstype", "device")[: 3 if name == "size_bytes" else 1],
            )
            for name in (*_SPACE, "readonly")
        }

    def _sensors(self) -> str:
        hwmon = self._gauge("hwmon_temp_celsius", "chip", "sensor")
        zones = self._gauge("thermal_zone_temp", "type")
        return f"({hwmon} or {zones}) > -55 < 150"  # as in `probes.temperatures`

    def _hardware(self) -> dict[str, str]:
        hottest = self._aggregate("topk", f"{MAX_SENSORS}, {self._sensors()}")
        return {
            "temp": hottest,
            "critical": f"{self._gauge('hwmon_temp_crit_celsius', 'chip', 'sensor')} < 150 and {hottest}",
            "supply": self._gauge("power_supply_info", "power_supply", "type", "scope", "status"),
            **{name: self._gauge(f"power_supply_{name}", "power_supply") for name in ("online", "capacity", "present")},
            "uname": self._gauge("uname_info", "nodename", "release", "machine"),
            "os": self._gauge("os_info", "id", "version_id", "pretty_name"),
            "dmi": self._gauge("dmi_info", "system_vendor", "product_name"),
            "virt": self._gauge("systemd_virtualization_info", "virtualization_type"),
            "model": self._gauge("cpu_info", "model_name"),
            "cores": self._aggregate("count", self._gauge("cpu_info", "package", "core")),
            "sockets": self._aggregate("count", self._gauge("cpu_info", "package")),
        }

    def build_gpus(self) -> str:
        """dcgm-exporter is another target, usually of another job."""
        matchers = ",".join(text for text, label in self._matchers if label not in ("job", "instance"))
        labels = ("Hostname", "hostname", "gpu", "UUID", "modelName")
        return _join({name: self._max(f"DCGM_FI_DEV_{name}{{{matchers}}}", *labels) for name in _GPU})

    def build_charts(self, window: int) -> str:
        """Fields are metric names."""
        idle = self._aggregate("avg", f"sum without (mode) ({self._rate(window, 'cpu_seconds', _IDLE)})")
        available = self._gauge("memory_MemAvailable_bytes")
        arc = self._system()["arc"]
        rates = self._devices(window)
        fields = {
            "cpu": f"clamp_min(100 - 100 * {idle}, 0)",
            "mem": f"100 - 100 * ({available} + ({arc} > 0) or {available}) / {self._gauge('memory_MemTotal_bytes')}",
            "load": self._gauge("load1"),
            "temp": self._max(self._sensors()),
            **{name: self._aggregate("sum", rates[name]) for name in _TRAFFIC},
        }
        # Rates outlast a target that went down.
        return f"({_join(fields)}) and on ({self.label}) {self._select('node_load1')}"
