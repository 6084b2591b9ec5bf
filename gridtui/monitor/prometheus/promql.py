"""Build the PromQL queries that read node_exporter's metrics.

Each query joins many expressions, the fields, and writes the name of each into the label `FIELD` of its results.
Results are aggregated by node and device, so a node that two jobs or replicas scrape counts once.
Rates use the last two scrapes, which are searched for in a `window` of seconds. A matcher is a condition on a label,
like `job="node"`.

Two operators of PromQL are used throughout. `A or B` has the results of A, and those of B whose labels A lacks.
`A and B` has only those results of A for which B has one with the same labels. A comparison such as `A > 0` drops the
results that fail it.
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
"""Only this many temperatures are read from a node: the highest."""
PRESSURES = ("cpu_waiting", "memory_waiting", "io_waiting", "memory_stalled", "io_stalled")
"""The fields about pressure, in the order of `probes.pressure.Pressure`."""

_MEMORY = ("MemTotal", "MemAvailable", "MemFree", "Buffers", "Cached", "SwapTotal", "SwapFree")
_GAUGES = ("load1", "load5", "load15", "procs_running", "processes_threads", "reboot_required")
_SPACE = ("size_bytes", "free_bytes", "avail_bytes", "files", "files_free")
_GPU = ("GPU_UTIL", "FB_USED", "FB_FREE", "FB_RESERVED", "GPU_TEMP", "POWER_USAGE")
_DISK = "device!~" + json.dumps(devices.NOT_A_DISK.pattern.decode())
_NET = "device!~" + json.dumps(devices.NOT_A_NET.pattern.decode())
_IDLE = 'mode=~"idle|iowait"'
_TRAFFIC = {
    "disk.read": ("disk_read_bytes", _DISK),
    "disk.write": ("disk_written_bytes", _DISK),
    "net.rx": ("network_receive_bytes", _NET),
    "net.tx": ("network_transmit_bytes", _NET),
}
"""The counter of each field, and the matcher for its devices."""
_NETWORK_ERRORS = ("network_receive_errs", "network_receive_drop", "network_transmit_errs", "network_transmit_drop")

_LABEL_NAME = r"[A-Za-z_][A-Za-z0-9_]*"
_QUOTED_TEXT = r"""(?:"(?:[^"\\\n]|\\.)*"|'(?:[^'\\\n]|\\.)*')"""
# One matcher of a list like `job="node", env=~'a|b'`. The groups are the whole matcher, and its label.
_MATCHER = re.compile(rf"\s*(({_LABEL_NAME})\s*(?:=~|!~|!=|=)\s*{_QUOTED_TEXT})\s*(?:,|$)")


def _join_fields(fields: Mapping[str, str]) -> str:
    """Join expressions into one query. The results of each get its name in the label `FIELD`."""
    # With an empty source label and an empty pattern, label_replace simply sets a label.
    labelled = [f'label_replace({expression}, "{FIELD}", "{name}", "", "")' for name, expression in fields.items()]
    return " or ".join(labelled)


class QueryBuilder:
    """Builds the queries for the user's settings.

    `label` is the label that identifies a node. The selector has the matchers that choose the targets.
    """

    def __init__(self, settings: PrometheusSettings) -> None:
        """Raises SettingsError if the label or the selector is invalid."""
        self.label = settings.label
        if not re.fullmatch(_LABEL_NAME, self.label):
            shown = clean(self.label, limit=80)
            raise SettingsError(f"invalid prometheus.label `{shown}`", hint="try `instance`")

        selector = settings.selector.strip().removeprefix("{").removesuffix("}").strip()
        text_besides_matchers = _MATCHER.sub("", selector)
        if text_besides_matchers:
            shown = clean(selector, limit=80)
            raise SettingsError(f"invalid prometheus.selector `{shown}`", hint="""try 'job="node"'""")
        self._matchers: list[tuple[str, str]] = _MATCHER.findall(selector)
        """Each matcher of the selector, with the name of its label."""

    # ---- parts of expressions ----

    def _select(self, metric: str, *matchers: str) -> str:
        """Return `METRIC{MATCHERS}`, with the user's matchers and these."""
        user_matchers = [matcher for matcher, _ in self._matchers]
        return metric + "{" + ",".join([*user_matchers, *matchers]) + "}"

    def _aggregate(self, operator: str, expression: str, *labels: str) -> str:
        """Aggregate an expression, for example with `sum`, into one result for each node and value of the `labels`."""
        kept_labels = ",".join((self.label, *labels))
        return f"{operator} by ({kept_labels}) ({expression})"

    def _max(self, expression: str, *labels: str) -> str:
        return self._aggregate("max", expression, *labels)

    def _gauge(self, name: str, *labels: str) -> str:
        """Return the value of `node_NAME`, once for each node and value of the `labels`."""
        return self._max(self._select(f"node_{name}"), *labels)

    def _rate(self, window: int, name: str, *matchers: str) -> str:
        """Return the increase per second of the counter `node_NAME_total` between the last two scrapes."""
        counter = self._select(f"node_{name}_total", *matchers)
        return f"irate({counter}[{window}s])"

    def _idle_share_of_each_core(self, window: int) -> str:
        """Return the share of the time, from 0 to 1, in which each core is idle or waits for I/O."""
        idle_time = self._rate(window, "cpu_seconds", _IDLE)
        return f"sum without (mode) ({idle_time})"

    def _shrinkable_zfs_cache(self) -> str:
        """Return the bytes by which ZFS's cache, the ARC, is larger than its minimum."""
        size = self._gauge("zfs_arc_size")
        minimum = self._gauge("zfs_arc_c_min")
        return f"{size} - {minimum}"

    def _plausible_temperatures(self) -> str:
        hwmon = self._gauge("hwmon_temp_celsius", "chip", "sensor")
        zones = self._gauge("thermal_zone_temp", "type")
        return f"({hwmon} or {zones}) > -55 < 150"  # the same limits as in `probes.temperatures`

    # ---- targets ----

    def build_targets(self) -> str:
        """Build the query that lists all exporters.

        The fields `up` and `down` have the time of each one's last scrape, and `gone` lists those that were scraped
        only earlier in the last hour. `name` lists those that are node_exporter, with their host name if it is known.
        """
        up = self._select("up")
        clock = self._select("node_time_seconds")
        # Only node_exporter has these two metrics. The first has the host name in its label `nodename`.
        with_host_name = self._gauge("uname_info", "job", "instance", "nodename")
        without_host_name = self._gauge("load1", "job", "instance")
        return _join_fields(
            {
                # The metric `up` is 1 if the last scrape has worked, and 0 if it has failed.
                "up": f"timestamp({up}) and {up} == 1",
                "down": f"timestamp({up}) and {up} == 0",
                "gone": f"count_over_time({up}[1h]) unless {up}",
                # `on (…)` compares only these labels, so an exporter that has both metrics is listed once.
                "name": f"{with_host_name} or on ({self.label},job,instance) {without_host_name}",
                # idelta is the clock's increase between the last two scrapes, and irate is that increase per second.
                # So their quotient is the time between these scrapes.
                "interval": self._max(f"idelta({clock}[{MAX_WINDOW}s]) / irate({clock}[{MAX_WINDOW}s]) > 0"),
            }
        )

    def build_past_names(self, instances: Iterable[str]) -> str:
        """Build the query for the host names that these instances have reported within the last day."""
        pattern = "|".join(_escape_for_regex(clean(instance)) for instance in instances)
        names = self._select("node_uname_info", "instance=~" + json.dumps(pattern, ensure_ascii=False))
        return self._max(f"count_over_time({names}[1d])", "job", "instance", "nodename")

    # ---- samples ----

    def build_samples(self, window: int) -> list[str]:
        """Build the queries for all current values of all nodes, except those of GPUs."""
        return [
            _join_fields(self._build_cpu_fields(window)),
            _join_fields(self._build_system_fields()),
            _join_fields(self._build_device_fields(window)),
            _join_fields(self._build_filesystem_fields()),
            _join_fields(self._build_hardware_fields()),
        ]

    def _build_cpu_fields(self, window: int) -> dict[str, str]:
        """Return the expressions for the CPU time in each `mode`, the busiest `core`, the CPU count and pressure."""
        time_by_mode = self._aggregate("sum", self._rate(window, "cpu_seconds"), "mode")
        idle_shares = self._idle_share_of_each_core(window)
        one_series_per_cpu = self._select("node_cpu_seconds_total", 'mode="idle"')
        fields = {
            "mode": f"{time_by_mode} > 0",
            "core": self._max(f"1 - {idle_shares}"),
            "cpus": self._max(f"count without (cpu) ({one_series_per_cpu})"),
        }
        for name in PRESSURES:
            fields[name] = self._max(self._rate(window, f"pressure_{name}_seconds"))
        return fields

    def _build_system_fields(self) -> dict[str, str]:
        """Return the expressions for load, memory, the clock and failed systemd units."""
        fields = {name: self._gauge(name) for name in _GAUGES}
        fields |= {name: self._gauge(f"memory_{name}_bytes") for name in _MEMORY}
        fields["arc"] = self._shrinkable_zfs_cache()

        clock = self._select("node_time_seconds")
        boot_time = self._select("node_boot_time_seconds")
        scrape_duration = self._select("scrape_duration_seconds")
        fields["uptime"] = self._max(f"{clock} - {boot_time}")
        fields["clock"] = self._max(f"{clock} - timestamp({clock})")  # how far it is ahead of the server's clock
        fields["duration"] = self._max(f"{scrape_duration} and {clock}")  # only of node_exporter's scrapes

        # The field `failed` is the number of failed units. If the exporter has no such count, it is 1 if any unit has
        # failed. The field `unit` has their names.
        failed_count = self._max(self._select("node_systemd_units", 'state="failed"'))
        is_unit_failed = self._select("node_systemd_unit_state", 'state="failed"')
        is_any_unit_failed = self._max(is_unit_failed)
        fields["failed"] = f"{failed_count} or {is_any_unit_failed}"
        fields["unit"] = self._max(f"{is_unit_failed} == 1", "name")
        return fields

    def _build_device_fields(self, window: int) -> dict[str, str]:
        """Return the expressions for the rates of each disk and network interface."""
        rates = {name: self._rate(window, counter, matcher) for name, (counter, matcher) in _TRAFFIC.items()}
        busy_share = self._rate(window, "disk_io_time_seconds", _DISK)
        rates["disk.busy"] = f"clamp_max(100 * {busy_share}, 100)"
        rates["net.errors"] = " + ".join(self._rate(window, counter, _NET) for counter in _NETWORK_ERRORS)
        return {name: self._max(rate, "device") for name, rate in rates.items()}

    def _build_filesystem_fields(self) -> dict[str, str]:
        """Return the expressions for the space and the inodes of each local file system."""
        fields = {}
        for name in (*_SPACE, "readonly"):
            metric = f"node_filesystem_{name}"
            on_disks = self._select(metric, f'fstype=~"{filesystems.LOCAL_TYPES}"')
            virtual_root_or_tmp = self._select(metric, 'fstype=~"tmpfs|overlay",mountpoint=~"/|/tmp"')
            # Only the field `size_bytes` keeps the type and the device. The others are matched to it by mount point.
            labels = ["mountpoint", "fstype", "device"] if name == "size_bytes" else ["mountpoint"]
            fields[name] = self._max(f"{on_disks} or {virtual_root_or_tmp}", *labels)
        return fields

    def _build_hardware_fields(self) -> dict[str, str]:
        """Return the expressions for temperatures, power supplies, and the facts that are in labels."""
        temperatures = self._plausible_temperatures()
        # topk takes two arguments: how many of the highest results to keep, and the expression.
        hottest = self._aggregate("topk", f"{MAX_SENSORS}, {temperatures}")
        critical_limits = self._gauge("hwmon_temp_crit_celsius", "chip", "sensor")
        one_series_per_core = self._gauge("cpu_info", "package", "core")
        one_series_per_socket = self._gauge("cpu_info", "package")
        return {
            "temp": hottest,
            # The critical temperature of each sensor in `temp`. A value of 150 °C or more is not plausible.
            "critical": f"{critical_limits} < 150 and {hottest}",
            "supply": self._gauge("power_supply_info", "power_supply", "type", "scope", "status"),
            "online": self._gauge("power_supply_online", "power_supply"),
            "capacity": self._gauge("power_supply_capacity", "power_supply"),
            "present": self._gauge("power_supply_present", "power_supply"),
            "uname": self._gauge("uname_info", "nodename", "release", "machine"),
            "os": self._gauge("os_info", "id", "version_id", "pretty_name"),
            "dmi": self._gauge("dmi_info", "system_vendor", "product_name"),
            "virt": self._gauge("systemd_virtualization_info", "virtualization_type"),
            "model": self._gauge("cpu_info", "model_name"),
            "cores": self._aggregate("count", one_series_per_core),
            "sockets": self._aggregate("count", one_series_per_socket),
        }

    def build_gpus(self) -> str:
        """Build the query for the values of NVIDIA GPUs.

        They come from dcgm-exporter, which is another target, usually of another job. So the user's matchers for `job`
        and `instance` are left out.
        """
        matchers = ",".join(matcher for matcher, label in self._matchers if label not in ("job", "instance"))
        labels = ("Hostname", "hostname", "gpu", "UUID", "modelName")
        return _join_fields({name: self._max(f"DCGM_FI_DEV_{name}{{{matchers}}}", *labels) for name in _GPU})

    def build_charts(self, window: int) -> str:
        """Build the query for the past values that fill the charts. Its fields are named like gridtui's metrics."""
        idle_share = self._aggregate("avg", self._idle_share_of_each_core(window))
        available = self._gauge("memory_MemAvailable_bytes")
        zfs_cache = self._shrinkable_zfs_cache()
        total_memory = self._gauge("memory_MemTotal_bytes")
        # ZFS's cache counts as available. On a node without such a cache, the sum has no result, so `or` is needed.
        available_with_cache = f"{available} + ({zfs_cache} > 0)"
        fields = {
            "cpu": f"clamp_min(100 - 100 * {idle_share}, 0)",
            "mem": f"100 - 100 * ({available_with_cache} or {available}) / {total_memory}",
            "load": self._gauge("load1"),
            "temp": self._max(self._plausible_temperatures()),
        }
        rates = self._build_device_fields(window)
        for name in _TRAFFIC:
            fields[name] = self._aggregate("sum", rates[name])

        # A rate still has a value for a while after its target went down, but the load has none. So keep only the
        # results at times at which the node has a load.
        all_fields = _join_fields(fields)
        load = self._select("node_load1")
        return f"({all_fields}) and on ({self.label}) {load}"


def _escape_for_regex(text: str) -> str:
    """Put a backslash before each character that is special in the regular expressions of Prometheus."""
    return re.sub(r"[\\.+*?()|\[\]{}^$]", r"\\\g<0>", text)
