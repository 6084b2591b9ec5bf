"""Everything that a release offered under another name or module path. It all keeps working, without warnings, because cron would mail them.

The aliases exist only at run time, so editors do not offer them and type checks reject them in our own code.
"""

from __future__ import annotations

import sys
from importlib import import_module
from importlib.machinery import ModuleSpec

TYPE_CHECKING = False  # `typing` is too slow for `check`
if TYPE_CHECKING:
    from collections.abc import Callable
    from types import ModuleType
    from typing import Any

MOVED = """
    amounts=model.amounts attestation=monitor.attestation audit=ops.audit browser=servers.browser descriptors=_base.descriptors
    discovery=inventory.discovery executor=fleet.executor exporter=servers.exporter fanout=_base.fanout files=ops.files
    forwards=ops.forwards health=monitor.health joblib=fleet.joblib library_warnings=_base.library_warnings logs=ops.logs
    lookup=_base.lookup mcp=servers.mcp metrics=model.metrics notify=monitor.notify posture=monitor.posture probes=monitor.probes
    recorder=monitor.recorder ssh_config=ssh.config store=_base.store sync=fleet.sync terminals=_base.terminals watch=servers.watch
    watch_socket=_base.watch_socket monitor.check=fleet.check
    jobs.auditor=jobs.dispatch.audit jobs.cluster=jobs.dispatch.cluster jobs.cluster.launcher=jobs.dispatch.cluster.start
    jobs.cluster.poller=jobs.dispatch.cluster.poll jobs.collector=jobs.files.leftovers jobs.context=jobs.dispatch.context
    jobs.dispatcher=jobs.dispatch.dispatcher jobs.download=jobs.files.download jobs.driver=jobs.dispatch.engine_loop
    jobs.engine_set=jobs.dispatch.engine_set jobs.launcher=jobs.dispatch.start jobs.logs=jobs.files.logs
    jobs.notifier=jobs.dispatch.notify jobs.poller=jobs.dispatch.poll jobs.publisher=jobs.dispatch.fetch jobs.results=jobs.files.results
    jobs.routing=jobs.dispatch.routing jobs.scheduler=jobs.dispatch.place jobs.survey=jobs.dispatch.survey
    jobs.validation=jobs.dispatch.validation jobs.verifier=jobs.dispatch.verify jobs.waiter=jobs.queue.waiting"""
"""Module paths below `gridtui`, as `old=new`. A package takes its modules along."""

RENAMED = {
    "_base.store": "folder=ensure_state_dir",
    "errors": "NewerError=NewerFormatError",
    "events": """
        Seen=StatusUpdated Changed=VerdictChanged Learned=FactsReceived Rebooted=NodeRebooted Noted=MessageLogged""",
    "exec": """
        Ending=ExecStatus Outcome=ExecResult Plan=ExecPlan Amount=NodeCount amount=parse_node_count batches=parse_batches
        joined=join_command Run=ExecRun Group=OutputGroup harmless=sanitise_line block=sanitise_lines text=sanitise_output""",
    "exec.lines": """
        Pieces=ChunkPassthrough Lines=LineSplitter harmless=sanitise_line block=sanitise_lines text=sanitise_output""",
    "exec.model": "ExecPlan.tolerated=allowed_failures",
    "exec.run": "ExecRun.__init__(lines=on_lines,ended=on_result)",
    "exec.signals": "SignalResult.fate=status",
    "fleet": "Pinged=NodePing Ask=SecretPrompt R=interface.R T=interface.T",
    "fleet.interface": """
        Fleet.recording_trouble=recording_error Fleet.here=controller Fleet.watching=monitoring Fleet.grounds=explain_verdict
        Fleet.known_posture=stored_posture Fleet.equip=prepare_environments Fleet.allow_changes=require_writable
        Fleet.holding=hold_connections Fleet.attest(leave=exclude) Fleet.choose(leave=exclude) Fleet.ping(leave=exclude)
        Fleet.check(leave=exclude,seen=on_result,problem=on_error,warning=on_warning) Fleet.examine(leave=exclude,seen=on_result)
        Fleet.facts(leave=exclude,seen=on_result) Fleet.posture(leave=exclude,seen=on_result,problem=on_error)
        Fleet.stored_posture(problem=on_error) Fleet.logs(leave=exclude,told=on_notice)
        Fleet.exec(leave=exclude,lines=on_lines,ended=on_result)
        Fleet.push(leave=exclude,say=on_notice,told=on_progress,ended=on_result)
        Fleet.playbook(leave=exclude,told=on_progress,ended=on_result) Fleet.confirm_playbook(leave=exclude,told=on_progress)
        Fleet.rollback_playbook(leave=exclude,told=on_progress)
        Fleet.provision(leave=exclude,told=on_progress,ended=on_result,vouch=confirm_host_keys)""",
    "inventory": """
        Matcher=NodeMatcher Need=RequiredData inventory_of=from_nodes problems=validate selection=combine_selections
        ssh_import=from_ssh.import_hosts""",
    "jobs": "Group=SubmissionStage Level=SandboxLevel End=AfterCondition",
    "jobs.engines": "GROUP=ENTRY_POINT_GROUP make=create_engine Nodes=NodeSource Ground=NodeCapabilities",
    "jobs.engines.htcondor.engine": "HtcondorEngine=@engine",
    "jobs.engines.kubernetes.engine": "KubernetesEngine=@engine",
    "jobs.engines.protocol": """
        Nodes=NodeSource Sharing=ReservingEngine Keeping=FileStoringEngine Ground=NodeCapabilities
        NodeSource.holding=hold_connections ReservingEngine.reserve(room=reservation) Engine=@engine""",
    "jobs.engines.slurm.engine": "SlurmEngine=@engine",
    "jobs.engines.ssh": "SshEngine=@engine SshEngine.reserve(room=reservation)",
    "jobs.files.leftovers": """
        CollectionResult=LeftoverResult LeftoverResult.brought=fetched LeftoverResult.left=remaining""",
    "jobs.functions": "Calls=FunctionCalls",
    "jobs.jobs": """
        Jobs.leave=stop_dispatcher Jobs.standing=node_restrictions Jobs.holder=dispatcher_info Jobs.live=has_active_jobs
        Jobs.hear=on_warning Jobs.wait(told=on_progress) Jobs.drained(say=on_progress) Jobs.logs(silent=on_unreachable)""",
    "jobs.model": """
        End=AfterCondition Group=SubmissionStage Key=AttemptKey Level=SandboxLevel Lot=ReadyJobs Report=AttemptReport
        Order=StartRequest KeptFiles=UnfetchedFiles AttemptReport.silent=no_output AttemptReport.__init__(silent=no_output)""",
    "jobs.placement": """
        STALE=MAX_SAMPLE_AGE YET=PENDING_REASONS Kept=NodeReservation Match=NodeMatcher Owner=OwnerActivity Sizes=InputSizes
        Trace=LoadTrace Units=LicenceUnits limited=limit_obstacle may_start=idle_obstacle waiting=explain_wait weight=job_weight
        offer=build_offer Offer=NodeOffer Share=Allocation Why=NodeExplanation""",
    "jobs.placement.offers": """
        NodeOffer.room=job_slots NodeOffer.__init__(room=job_slots) build_offer(ground=capabilities)""",
    "jobs.queue": """
        Awaited=JobDependency Holder=DispatcherInfo Placed=PlacedAttempt Progress=SubmissionProgress Standing=NodeRestriction
        Taken=ReportActions Waker=WakeSocket""",
    "jobs.runner": "Runner=RunnerClient script=build_script",
    "jobs.sandbox": """
        Offered=SandboxCapabilities parse=parse_capabilities reached=choose_level shell=build_launcher""",
    "jobs.spec": """
        Field=JobField Shape=FieldShape after=arrays.parse_after build=build_submission idle=build_idle ids=arrays.parse_ids
        indices=arrays.parse_indices items=submission._split_items read_yaml=document.read_yaml spell_after=arrays.format_after
        spell_indices=arrays.format_indices spell_yaml=format_yaml""",
    "jobs.spec.document": "parse_yaml(warning=on_warning) read_yaml(warning=on_warning)",
    "jobs.spec.headers": """
        Found=TranslatedOptions read=parse_headers schedulers=find_schedulers tasks=count_tasks typed=parse_arguments""",
    "jobs.spec.submission": "Submission.for_engine(warning=on_warning)",
    "jobs.staging": """
        FULL=EXIT_UNWRITABLE MISSING=EXIT_MISSING Fetched=FetchedOutputs Limits=OutputLimits check=check_placeholders
        fill=expand_placeholders parse=parse_patterns""",
    "jobs.staging.stage": "Stage.bring=send_inputs",
    "model": "Hush=MuteKind",
    "monitor": """
        HISTORY=PLOTTED_METRICS LENGTH=history.BUFFER_LENGTH Examined=Examination History=history.MetricBuffer checking=check.""",
    "monitor.health": """
        FEWEST=MIN_NODES HERE=CONTROLLER NO_NAMES=NO_DNS Ground=ReasonDetail Memory=HealthState Report=CheckReport
        blame=assign_blame changed=has_changed cut_off=find_lost_routes grounds=explain_verdict judge=evaluate
        judge_here=evaluate_controller limits=parse_thresholds mute_text=describe_mute rules_of=rules_by_node skew=estimate_skew
        value_text=format_metric""",
    "monitor.health.report": "CheckReport.here=controller CheckReport.__init__(here=controller)",
    "monitor.oneshot": "Examination.way=route",
    "monitor.posture": """
        Answer=Scan Check=PostureCheck Look=PostureReport Change=SettingChange Drift=PostureDrift Port=ListeningPort
        Unknown=UnknownCheck""",
    "monitor.posture.model": "ListeningPort.world=public PostureDrift.mended=resolved",
    "monitor.probes": "Reading=Sampler",
    "monitor.recorder": "Past=RecentHistory Stretch=RecordingSlice Watched=SampleSource export=export_recording",
    "ping": """
        SLEPT=SUSPENDED banner=read_banner tcp=check_tcp Swept=SweepResult address=resolve_address source=find_source_address
        knock=diagnose_tcp Ring=RoundTripRing""",
    "ping.pinger": """
        Pinger.ask=echo_with_reason Pinger.hurry=read_promptly Pinger.strained=overflows Pinger.why=fallback_reason Pinger.mend=fix
        Pinger.launch(aim=target)""",
    "playbooks": """
        Plan=PlaybookPlan Ending=PlaybookStatus Outcome=PlaybookOutcome Result=PlaybookResult Said=PlaybookNotice
        Told=PlaybookCallback Progress=PlaybookEvent Around=BatchWrapper Run=PlaybookRun""",
    "playbooks.guard": "GuardResult.fate=status",
    "playbooks.run": "PlaybookRun.__init__(told=on_progress,ended=on_result)",
    "provision": """
        Ending=ProvisionStatus Plan=ProvisionPlan Outcome=ProvisionOutcome Step=ProvisionStep Shown=PresentedHostKey
        Told=StepCallback Vouch=ConfirmHostKeys Contact=LoginConnection Jumps=JumpHosts Run=ProvisionRun known=is_host_known
        pin=pin_host_key show=fetch_host_key""",
    "provision.keys": "ControllerKey.words=without_comment ControllerKey.opens=can_sign",
    "provision.password": "Password.unclear=abandon",
    "provision.run": "ProvisionRun.__init__(told=on_progress,ended=on_result,vouch=confirm_host_keys)",
    "push": """
        Ending=TransferStatus Stage=TransferStage Options=TransferOptions Plan=TransferPlan Progress=TransferProgress
        Transfer=TransferResult Run=TransferRun Sftp=SftpMode Told=OnTransferProgress""",
    "push.run": "TransferRun.__init__(told=on_progress,ended=on_result)",
    "settings": """
        spaced=scale_intervals Ssh=SshSettings Guard=GuardSettings Posture=PostureSettings Dashboard=DashboardSettings
        Playbooks=PlaybookSettings Jobs=JobSettings History=HistorySettings load(warning=on_warning)""",
    "sim": "Running=SimProcessInfo",
    "sim.server": "Simulation.people=profiles",
    "ssh.config": """
        Files=ConfigFiles Question=ConfigQuery ask=run_query differences=query_options fetch=run_query_async
        file_words=config_file_args known=find_cached me=local_user path_word=quote_path question=build_query words=inventory_args""",
}
"""For each module: `old=new`, `old=submodule.new`, `old=submodule.` for a module, `Class.old=new`, `function(old=new,…)` for keywords,
or `Class=@engine` for the members of a job engine."""

_ENGINE = {
    "places": "self_placing",
    "ground": "capabilities",
    "end": "terminate",
    "forget": "remove",
    "trouble": "last_error",
}
"""`places` is the opposite of its new name."""
_DOCUMENTED_PATHS = {"attestation", "audit", "executor", "forwards", "logs", "sync"}
"""Moved modules that a manual has named."""
_DOCUMENTED_EXPORTS = {"exec", "exec.lines", "fleet", "jobs", "ping", "playbooks", "provision", "push"}
"""Packages from which `import *` has brought old names."""


def install_aliases(module: str) -> None:
    """Make a module answer to its former names. Call this at its end."""
    namespace, key = vars(sys.modules[module]), module.removeprefix("gridtui.")
    names: dict[str, str] = {}
    members: list[tuple[str, ...]] = []
    for entry in RENAMED[key].split():
        if entry.endswith(")"):
            function, _, pairs = entry[:-1].partition("(")
            owner, _, name = function.rpartition(".")
            holder = namespace[owner] if owner else sys.modules[module]
            setattr(holder, name, _accept_keywords(getattr(holder, name), _parse_pairs(pairs.split(","))))
            continue
        old, new = entry.split("=")
        if new == "@engine":
            members += [(old, *pair) for pair in _ENGINE.items() if hasattr(namespace[old], pair[1])]
        elif "." in old:
            members.append((*old.split("."), new))
        else:
            names[old] = new
    for owner, old, new in members:  # last, so that they accept the old keywords too
        setattr(namespace[owner], old, _build_alias(namespace[owner], old, new))
    if "__all__" not in namespace:
        namespace.update({old: namespace[new] for old, new in names.items()})
        return
    if key in _DOCUMENTED_EXPORTS:
        namespace["__all__"] += names
    lazy_export = namespace.get("__getattr__")

    def resolve(name: str) -> Any:
        if name in names:
            submodule, _, new = names[name].rpartition(".")
            home = import_module(f".{submodule}", module)
            return getattr(home, new) if new else home
        if lazy_export:
            return lazy_export(name)
        raise AttributeError(f"module {module!r} has no attribute {name!r}")

    namespace["__getattr__"] = resolve


def _parse_pairs(pairs: list[str]) -> dict[str, str]:
    return dict(pair.split("=") for pair in pairs)


def _build_alias(owner: type, old: str, new: str) -> object:
    if old == "places":
        return property(lambda self: not self.self_placing)
    if callable(method := getattr(owner, new, None)):
        return method
    return property(lambda self: getattr(self, new), lambda self, value: setattr(self, new, value))


class EngineAdapter:
    """An engine, or its source of nodes, under today's names, whichever names its own class defines."""

    def __init__(self, plugin: object) -> None:
        self._plugin = plugin

    def __getattr__(self, name: str) -> Any:
        old = {new: old for old, new in _ENGINE.items()}.get(name, "holding" if name == "hold_connections" else "")
        for members in [getattr(self._plugin, "__dict__", {}), *map(vars, type(self._plugin).__mro__)] if old else ():
            if name in members:
                break
            if old in members:
                return not getattr(self._plugin, old) if old == "places" else getattr(self._plugin, old)
        return getattr(self._plugin, name)


def _accept_keywords(function: Callable[..., Any], renamed: dict[str, str]) -> Callable[..., Any]:
    import functools
    import inspect

    def call(*arguments: Any, **keywords: Any) -> Any:
        old = {new: keywords.pop(name) for name, new in renamed.items() if name in keywords}
        return function(*arguments, **keywords | old)  # old names win, as `dataclasses.replace` passes both

    async def await_call(*arguments: Any, **keywords: Any) -> Any:
        return await call(*arguments, **keywords)

    wrapper: Any = functools.wraps(function)(await_call if inspect.iscoroutinefunction(function) else call)
    signature, former = inspect.signature(function), {new: old for old, new in renamed.items()}
    parameters = []
    for parameter in signature.parameters.values():
        name, alias = parameter.name, former.get(parameter.name)
        if alias and parameter.default is parameter.empty:  # or the signature would demand the new name
            name, alias = alias, name
        parameters.append(parameter.replace(name=name))
        if alias:
            parameters.append(inspect.Parameter(alias, inspect.Parameter.KEYWORD_ONLY, default=None))
    wrapper.__signature__ = signature.replace(parameters=sorted(parameters, key=lambda parameter: parameter.kind))
    return wrapper  # type: ignore[no-any-return]


class _MovedModules:
    """Finds and loads old module paths. It serves only packages that have this file in their `__path__`."""

    def __init__(self) -> None:
        self._paths = _parse_pairs(MOVED.split())

    def _find_new_name(self, name: str) -> str:
        path = name.removeprefix("gridtui.")
        old = max((old for old in self._paths if f"{path}.".startswith(f"{old}.")), key=len, default="")
        return old and f"gridtui.{self._paths[old]}{path[len(old) :]}"

    def find_spec(self, name: str, target: object = None) -> ModuleSpec | None:
        from importlib.util import find_spec

        if not (new := self._find_new_name(name)) or not (spec := find_spec(new)):
            return None
        return ModuleSpec(name, self, origin=spec.origin)  # type: ignore[arg-type]

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        name = module.__name__
        moved = import_module(self._find_new_name(name))
        if hasattr(moved, "__path__"):  # with the package's own path, its modules would be loaded a second time
            vars(module).update(
                __getattr__=lambda member: getattr(moved, member),
                __dir__=lambda: dir(moved),
                __path__=[__file__],
                __doc__=moved.__doc__,
            )
        else:
            sys.modules[name] = moved
        if name.removeprefix("gridtui.") in _DOCUMENTED_PATHS:
            _restore_module_names(moved, name)


def _restore_module_names(moved: ModuleType, old: str) -> None:
    """A program that imports an old path finds it in `__module__`, and so in its pickles and log lines, as before."""
    for value in list(vars(moved).values()):
        home = getattr(value, "__module__", None) or ""
        if callable(value) and f"{home}.".startswith(f"{moved.__name__}."):
            path = old + home.removeprefix(moved.__name__)
            import_module(path)
            value.__module__ = path


def install_module_aliases(package_path: list[str]) -> None:
    """Let a package import its moved modules. Imports of other packages are not affected."""
    if __file__ not in sys.path_importer_cache:
        sys.path_importer_cache[__file__] = _MovedModules()
    package_path.append(__file__)
