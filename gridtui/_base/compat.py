"""Keep the old names of earlier releases working. There are no warnings, because cron would mail them.

A moved module is listed in `MOVED`, and a renamed name of a module in `RENAMED`. Renamed members and keywords have a
decorator at their definition. The old names exist only at run time, so editors do not offer them and type checks reject
them in our own code.
"""

from __future__ import annotations

import sys
from importlib import import_module
from importlib.machinery import ModuleSpec

TYPE_CHECKING = False  # `typing` is too slow for `check`
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Any


MOVED = {
    "fleet.reboots": "fleet.chores", "fleet.upgrades": "fleet.chores",
    "amounts": "model.amounts", "attestation": "monitor.attestation", "audit": "ops.audit",
    "browser": "servers.browser", "descriptors": "_base.descriptors", "discovery": "inventory.discovery",
    "executor": "fleet.executor", "exporter": "servers.exporter", "fanout": "_base.fanout", "files": "ops.files",
    "forwards": "ops.forwards", "health": "monitor.health", "joblib": "fleet.joblib",
    "library_warnings": "_base.library_warnings", "logs": "ops.logs", "lookup": "_base.lookup", "mcp": "servers.mcp",
    "metrics": "model.metrics", "notify": "monitor.notify", "posture": "monitor.posture", "probes": "monitor.probes",
    "recorder": "monitor.recorder", "ssh_config": "ssh.config", "store": "_base.store", "sync": "fleet.sync",
    "terminals": "_base.terminals", "watch": "servers.watch", "watch_socket": "_base.watch_socket",
    "monitor.check": "fleet.check", "jobs.auditor": "jobs.dispatch.audit", "jobs.cluster": "jobs.dispatch.cluster",
    "jobs.cluster.launcher": "jobs.dispatch.cluster.start", "jobs.cluster.poller": "jobs.dispatch.cluster.poll",
    "jobs.collector": "jobs.files.leftovers", "jobs.context": "jobs.dispatch.context",
    "jobs.dispatcher": "jobs.dispatch.dispatcher", "jobs.download": "jobs.files.download",
    "jobs.driver": "jobs.dispatch.engine_loop", "jobs.engine_set": "jobs.dispatch.engine_set",
    "jobs.launcher": "jobs.dispatch.start", "jobs.logs": "jobs.files.logs", "jobs.notifier": "jobs.dispatch.notify",
    "jobs.poller": "jobs.dispatch.poll", "jobs.publisher": "jobs.dispatch.fetch", "jobs.results": "jobs.files.results",
    "jobs.routing": "jobs.dispatch.routing", "jobs.scheduler": "jobs.dispatch.place",
    "jobs.survey": "jobs.dispatch.survey", "jobs.validation": "jobs.dispatch.validation",
    "jobs.verifier": "jobs.dispatch.verify", "jobs.waiter": "jobs.queue.waiting",
}  # fmt: skip
"""Old and new module paths below `gridtui`. The entry of a package also covers the modules in it."""

RENAMED = {
    "_base.store": {"folder": "ensure_state_dir"},
    "errors": {"NewerError": "NewerFormatError"},
    "events": {
        "Seen": "StatusUpdated", "Changed": "VerdictChanged", "Learned": "FactsReceived", "Rebooted": "NodeRebooted",
        "Noted": "MessageLogged",
    },
    "exec": {
        "Ending": "ExecStatus", "Outcome": "ExecResult", "Plan": "ExecPlan", "Amount": "NodeCount",
        "amount": "parse_node_count", "batches": "parse_batches", "joined": "join_command", "Run": "ExecRun",
        "Group": "OutputGroup", "harmless": "sanitise_line", "block": "sanitise_lines", "text": "sanitise_output",
    },
    "exec.lines": {
        "Pieces": "ChunkPassthrough", "Lines": "LineSplitter", "harmless": "sanitise_line", "block": "sanitise_lines",
        "text": "sanitise_output",
    },
    "fleet": {"Pinged": "NodePing", "Ask": "SecretPrompt", "R": "interface.R", "T": "interface.T"},
    "inventory": {
        "Matcher": "NodeMatcher", "Need": "RequiredData", "inventory_of": "from_nodes", "problems": "validate",
        "selection": "combine_selections", "ssh_import": "from_ssh.import_hosts",
    },
    "jobs": {"Group": "SubmissionStage", "Level": "SandboxLevel", "End": "AfterCondition"},
    "jobs.engines": {
        "GROUP": "ENTRY_POINT_GROUP", "make": "create_engine", "Nodes": "NodeSource", "Ground": "NodeCapabilities",
    },
    "jobs.engines.protocol": {
        "Nodes": "NodeSource", "Sharing": "ReservingEngine", "Keeping": "FileStoringEngine",
        "Ground": "NodeCapabilities",
    },
    "jobs.files.leftovers": {"CollectionResult": "LeftoverResult"},
    "jobs.functions": {"Calls": "FunctionCalls"},
    "jobs.model": {
        "End": "AfterCondition", "Group": "SubmissionStage", "Key": "AttemptKey", "Level": "SandboxLevel",
        "Lot": "ReadyJobs", "Report": "AttemptReport", "Order": "StartRequest", "KeptFiles": "UnfetchedFiles",
    },
    "jobs.placement": {
        "STALE": "MAX_SAMPLE_AGE", "YET": "PENDING_REASONS", "Kept": "NodeReservation", "Match": "NodeMatcher",
        "Owner": "OwnerActivity", "Sizes": "InputSizes", "Trace": "LoadTrace", "Units": "LicenceUnits",
        "limited": "limit_obstacle", "may_start": "idle_obstacle", "waiting": "explain_wait", "weight": "job_weight",
        "offer": "build_offer", "Offer": "NodeOffer", "Share": "Allocation", "Why": "NodeExplanation",
    },
    "jobs.queue": {
        "Awaited": "JobDependency", "Holder": "DispatcherInfo", "Placed": "PlacedAttempt",
        "Progress": "SubmissionProgress", "Standing": "NodeRestriction", "Taken": "ReportActions",
        "Waker": "WakeSocket",
    },
    "jobs.runner": {"Runner": "RunnerClient", "script": "build_script"},
    "jobs.sandbox": {
        "Offered": "SandboxCapabilities", "parse": "parse_capabilities", "reached": "choose_level",
        "shell": "build_launcher",
    },
    "jobs.spec": {
        "Field": "JobField", "Shape": "FieldShape", "after": "arrays.parse_after", "build": "build_submission",
        "idle": "build_idle", "ids": "arrays.parse_ids", "indices": "arrays.parse_indices",
        "items": "submission._split_items", "read_yaml": "document.read_yaml", "spell_after": "arrays.format_after",
        "spell_indices": "arrays.format_indices", "spell_yaml": "format_yaml",
    },
    "jobs.spec.headers": {
        "Found": "TranslatedOptions", "read": "parse_headers", "schedulers": "find_schedulers", "tasks": "count_tasks",
        "typed": "parse_arguments",
    },
    "jobs.staging": {
        "FULL": "EXIT_UNWRITABLE", "MISSING": "EXIT_MISSING", "Fetched": "FetchedOutputs", "Limits": "OutputLimits",
        "check": "check_placeholders", "fill": "expand_placeholders", "parse": "parse_patterns",
    },
    "model": {"Hush": "MuteKind"},
    "monitor": {
        "HISTORY": "PLOTTED_METRICS", "LENGTH": "history.BUFFER_LENGTH", "Examined": "Examination",
        "History": "history.MetricBuffer", "checking": "check",
    },
    "monitor.health": {
        "FEWEST": "MIN_NODES", "HERE": "CONTROLLER", "NO_NAMES": "NO_DNS", "Ground": "ReasonDetail",
        "Memory": "HealthState", "Report": "CheckReport", "blame": "assign_blame", "changed": "has_changed",
        "cut_off": "find_lost_routes", "grounds": "explain_verdict", "judge": "evaluate",
        "judge_here": "evaluate_controller", "limits": "parse_thresholds", "mute_text": "describe_mute",
        "rules_of": "rules_by_node", "skew": "estimate_skew", "value_text": "format_metric",
    },
    "monitor.posture": {
        "Answer": "Scan", "Check": "PostureCheck", "Look": "PostureReport", "Change": "SettingChange",
        "Drift": "PostureDrift", "Port": "ListeningPort", "Unknown": "UnknownCheck",
    },
    "monitor.probes": {"Reading": "Sampler"},
    "monitor.recorder": {
        "Past": "RecentHistory", "Stretch": "RecordingSlice", "Watched": "SampleSource", "export": "export_recording",
    },
    "ping": {
        "SLEPT": "SUSPENDED", "banner": "read_banner", "tcp": "check_tcp", "Swept": "SweepResult",
        "address": "resolve_address", "source": "find_source_address", "knock": "diagnose_tcp", "Ring": "RoundTripRing",
    },
    "playbooks": {
        "Plan": "PlaybookPlan", "Ending": "PlaybookStatus", "Outcome": "PlaybookOutcome", "Result": "PlaybookResult",
        "Said": "PlaybookNotice", "Told": "PlaybookCallback", "Progress": "PlaybookEvent", "Around": "BatchWrapper",
        "Run": "PlaybookRun",
    },
    "provision": {
        "Ending": "ProvisionStatus", "Plan": "ProvisionPlan", "Outcome": "ProvisionOutcome", "Step": "ProvisionStep",
        "Shown": "PresentedHostKey", "Told": "StepCallback", "Vouch": "ConfirmHostKeys", "Contact": "LoginConnection",
        "Jumps": "JumpHosts", "Run": "ProvisionRun", "known": "is_host_known", "pin": "pin_host_key",
        "show": "fetch_host_key",
    },
    "push": {
        "Ending": "TransferStatus", "Stage": "TransferStage", "Options": "TransferOptions", "Plan": "TransferPlan",
        "Progress": "TransferProgress", "Transfer": "TransferResult", "Run": "TransferRun", "Sftp": "SftpMode",
        "Told": "OnTransferProgress",
    },
    "settings": {
        "spaced": "scale_intervals", "Ssh": "SshSettings", "Guard": "GuardSettings", "Posture": "PostureSettings",
        "Dashboard": "DashboardSettings", "Playbooks": "PlaybookSettings", "Jobs": "JobSettings",
        "History": "HistorySettings",
    },
    "sim": {"Running": "SimProcessInfo"},
    "ssh.config": {
        "Files": "ConfigFiles", "Question": "ConfigQuery", "ask": "run_query", "differences": "query_options",
        "fetch": "run_query_async", "file_words": "config_file_args", "known": "find_cached", "me": "local_user",
        "path_word": "quote_path", "question": "build_query", "words": "inventory_args",
    },
}  # fmt: skip
"""For each module, its old names and the new ones, which are relative to it."""

_ENGINE_MEMBERS = {"ground": "capabilities", "end": "terminate", "forget": "remove", "trouble": "last_error"}
"""Old and new names of a job engine's members. The old `places` is not here: it is the opposite of `self_placing`."""


class MovedModuleFinder:
    """Imports a moved module under its old path.

    This is a finder and loader for `sys.meta_path`, as in the documentation of importlib. It must come before Python's
    own finders, which would load the modules of a moved package a second time.
    """

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        """Return how to load the old path of a moved module. For other names, None lets the next finder try."""
        if not name.startswith("gridtui."):
            return None
        new_path = _find_new_path(name.removeprefix("gridtui."))
        if not new_path:
            return None
        from importlib.util import find_spec

        new_spec = find_spec(f"gridtui.{new_path}")
        if new_spec is None:
            return None
        # `loader_state` passes the new name to `exec_module`.
        return ModuleSpec(name, self, origin=new_spec.origin, loader_state=new_spec.name)  # type: ignore[arg-type]

    def create_module(self, spec: ModuleSpec) -> None:
        """Let Python create an empty module, which `exec_module` then replaces."""

    def exec_module(self, module: Any) -> None:
        """Import the module under its new name, and register it under the old name too."""
        new_name = module.__spec__.loader_state
        sys.modules[module.__name__] = import_module(new_name)


def _find_new_path(old: str) -> str:
    """Return the present path of a module below `gridtui`, or "" if neither it nor its package has moved."""
    if old in MOVED:
        return MOVED[old]
    package, _, module = old.rpartition(".")
    if not package:
        return ""
    new_package = _find_new_path(package)
    return f"{new_package}.{module}" if new_package else ""


def install_aliases(module: str) -> None:
    """Make a module answer to its old names in `RENAMED`, also for `import *`.

    The module calls this at its end, with its `__name__`.
    """
    namespace = vars(sys.modules[module])
    renamed = RENAMED[module.removeprefix("gridtui.")]
    if "__all__" not in namespace:
        namespace.update({old: namespace[new] for old, new in renamed.items()})
        return

    # A module with `__all__` may load its names lazily, so its old names are looked up only when they are used.
    load_export = namespace.get("__getattr__")

    def resolve(name: str) -> Any:
        if name in renamed:
            from pkgutil import resolve_name

            return resolve_name(f"{module}.{renamed[name]}")
        if load_export:
            return load_export(name)
        raise AttributeError(f"module {module!r} has no attribute {name!r}")

    namespace.update(__getattr__=resolve, __all__=[*namespace["__all__"], *renamed])


def renamed_keywords[Function: Callable[..., Any]](**renamed: str) -> Callable[[Function], Function]:
    """Let a function, or the constructor of a class, accept old keywords: `@renamed_keywords(old="new")`."""
    import functools
    import inspect

    def decorate(function: Any) -> Any:
        if isinstance(function, type):
            function.__init__ = decorate(function.__init__)  # type: ignore[misc]
            return function

        def call(*arguments: Any, **keywords: Any) -> Any:
            translated = {}
            for old, new in renamed.items():
                if old in keywords:
                    translated[new] = keywords.pop(old)
            if function.__name__ == "__init__":
                # `dataclasses.replace(instance, old=1)` calls the constructor with both names: `old=1`, and `new` with
                # the instance's present value. The value of `old` must win.
                return function(*arguments, **(keywords | translated))
            return function(*arguments, **keywords, **translated)  # raises TypeError if both names are given

        async def await_call(*arguments: Any, **keywords: Any) -> Any:
            return await call(*arguments, **keywords)

        # The wrapper of a coroutine function must be one too, for code that inspects it.
        caller = await_call if inspect.iscoroutinefunction(function) else call
        wrapper: Any = functools.wraps(function)(caller)
        wrapper.renamed_keywords = renamed  # for the tests, which cannot find the old keywords in the signature
        return wrapper

    return decorate


def renamed_members[Class: type](**renamed: str) -> Callable[[Class], Class]:
    """Give a class the old names of its methods and attributes: `@renamed_members(old="new")`."""

    def decorate(cls: Class) -> Class:
        for old, new in renamed.items():
            member = getattr(cls, new, None)
            # A method can simply have two names. An attribute needs a property that forwards to it.
            if callable(member):
                setattr(cls, old, member)
            else:
                setattr(cls, old, _build_property(new))
        return cls

    return decorate


def _build_property(name: str) -> property:
    """Return a property that reads and writes the attribute `name`."""
    return property(lambda self: getattr(self, name), lambda self, value: setattr(self, name, value))


def renamed_engine_members[Class: type](cls: Class) -> Class:
    """Give a job engine the old names of the members that it has."""
    # The old `places` is the opposite of `self_placing`, so it cannot be a plain alias.
    cls.places = property(lambda self: not self.self_placing)  # type: ignore[attr-defined]
    renamed = {old: new for old, new in _ENGINE_MEMBERS.items() if hasattr(cls, new)}
    add_old_names = renamed_members(**renamed)
    return add_old_names(cls)


class EngineAdapter:
    """Gives a plug-in's job engine, or its source of nodes, the present names even if it defines the old ones."""

    _OLD_NAMES = {new: old for old, new in _ENGINE_MEMBERS.items()} | {
        "self_placing": "places",
        "hold_connections": "holding",
    }

    def __init__(self, plugin: object) -> None:
        self._plugin = plugin

    def __getattr__(self, name: str) -> Any:
        """Return the plug-in's member `name`, or the member with the old name if the plug-in defines that instead."""
        plugin = self._plugin
        old = self._OLD_NAMES.get(name)
        if old is None or not self._overrides(old, name):
            return getattr(plugin, name)
        if old == "places":  # it meant the opposite of `self_placing`
            return not getattr(plugin, old)
        return getattr(plugin, old)

    def _overrides(self, old: str, new: str) -> bool:
        """Whether the plug-in's member with the old name must be used instead of the one with the new name.

        A subclass of one of our engines has both names. The one that is defined nearer to the instance counts.
        """
        instance_members = getattr(self._plugin, "__dict__", {})
        class_members = [vars(cls) for cls in type(self._plugin).__mro__]
        for members in (instance_members, *class_members):
            if new in members:
                return False
            if old in members:
                return True
        return False
