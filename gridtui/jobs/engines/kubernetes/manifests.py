"""Translate start requests into a Kubernetes Job, its ConfigMap and its NetworkPolicy.

A *start request* asks for one attempt (one run of a gridtui job). A *batch* is one indexed Job, which has a pod for
each of its attempts. Besides the job's container, a pod has *helper* containers that move its files; see pod.sh.

The job's text and variables are only in the ConfigMap, so Kubernetes never expands a `$(NAME)` in them.
"""

from __future__ import annotations

import base64
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple, NoReturn

from ...._base.scripts import read_stripped_script
from ....errors import UsageError
from ....model import clean
from ....settings import JobSettings
from ...model import SandboxLevel, Spec, StartRequest
from .api import Json

QUEUE = "gridtui/queue"
"""The label with the id of gridtui's queue."""
NUMBER = "gridtui/number"
"""The label with the number of the submission."""
BATCH = "gridtui/batch"
"""The label with the id of the batch. That is random, because a Job's name is reused after its deletion."""
KEYS = "gridtui/keys"
"""The Job's annotation with the attempts, in the order of the completion indices."""
INDEX = "batch.kubernetes.io/job-completion-index"
HOSTNAME = "kubernetes.io/hostname"
SCRIPT = ("/bin/sh", "../order/pod.sh")
"""The command that runs a function of pod.sh in a container. Append the function and its arguments."""
MAX_CONFIG = 900_000
"""Bytes of script and inputs in a ConfigMap, which holds 1 MiB."""
DEFAULT_GPU = "nvidia.com/gpu"

_POD_SCRIPT = Path(__file__).with_name("pod.sh")
_NOBODY = 65534
"""The id of the user and the group that run a job by default."""


class _OptionSyntax(NamedTuple):
    """How the value of an engine option is written."""

    pattern: str
    """A regular expression for one value. Its groups are the value's fields."""
    form: str
    """The same for people. If it ends with `...`, the option takes a list of values, separated by commas."""


_NAME = r"[a-z0-9][a-z0-9.-]*"
_KEY = r"[\w./-]+"
_OPTIONS = {
    "claim": _OptionSyntax(rf"({_NAME}):(/[^:]+)(:r[ow])?", "NAME:/PATH[:rw],..."),
    "gpu-resource": _OptionSyntax(rf"({_NAME}/{_KEY})", "DOMAIN/NAME"),
    "node-selector": _OptionSyntax(rf"({_KEY})=([\w.-]*)", "LABEL=VALUE,..."),
    "priority-class": _OptionSyntax(f"({_NAME})", "NAME"),
    "pull-secret": _OptionSyntax(f"({_NAME})", "NAME,..."),
    "runtime-class": _OptionSyntax(f"({_NAME})", "NAME"),
    "service-account": _OptionSyntax(f"({_NAME})", "NAME"),
    "toleration": _OptionSyntax(rf"({_KEY})(?:=([\w.-]+))?(?::(\w+))?", "KEY[=VALUE][:EFFECT],..."),
    "user": _OptionSyntax(r"(\d{1,10})(?::(\d{1,10}))?", "UID[:GID]"),
}
_POD_FIELDS = {
    "priority-class": "priorityClassName",
    "runtime-class": "runtimeClassName",
    "service-account": "serviceAccountName",
}
"""The options whose value goes straight into a field of the pod."""
Options = Mapping[str, Sequence[tuple[str, ...]]]
"""The values of each option, each split into its fields. `user=1000` gives `{"user": [("1000", "")], ...}`."""


def _parse_options(texts: Mapping[str, str]) -> Options:
    """Parse engine options. One that is missing or empty gets no values. Raises UsageError."""
    options: dict[str, list[tuple[str, ...]]] = {name: [] for name in _OPTIONS}
    for name, text in texts.items():
        if name not in _OPTIONS:
            known_names = ", ".join(_OPTIONS)
            raise UsageError(f"unknown kubernetes option {name!r}", hint=f"use {known_names}")
        options[name] = _parse_values(name, text)
    return options


def _parse_values(name: str, text: str) -> list[tuple[str, ...]]:
    """Return the fields of each value in the text of one option. A missing field is "". Raises UsageError.

    For `claim=a:/x,b:/y:rw`, these are `("a", "/x", "")` and `("b", "/y", ":rw")`.
    """
    syntax = _OPTIONS[name]
    is_list = syntax.form.endswith("...")
    values = text.split(",") if is_list else [text]
    parsed_values = []
    for value in values:
        if not value:
            continue
        match = re.fullmatch(syntax.pattern, value, re.ASCII)
        if not match:
            shown_text = clean(text, 100)
            raise UsageError(f"invalid kubernetes option {name}={shown_text}", hint=f"use {name}={syntax.form}")
        parsed_values.append(match.groups(default=""))
    return parsed_values


def _reject_unsupported(spec: Spec) -> None:
    """Raise UsageError if the job uses a feature that this engine does not have."""

    def reject(option: str, hint: str) -> NoReturn:
        raise UsageError(f"the engine kubernetes does not support {option}", hint=hint)

    if spec.idle:
        reject("--idle", "use --engine-option priority-class=NAME")
    if spec.needs.gpu_share:
        reject("a part of a GPU", "use --gpus 1")
    if spec.needs.gpu_id:
        reject("--gpu-id", "use --gpus")
    if spec.needs.gpu_memory:
        reject("--gpu-memory", "use --engine-option node-selector=LABEL=VALUE")
    if spec.sandbox.most < SandboxLevel.CONTAINER:  # `most` is the strongest isolation that the job accepts
        reject(f"--sandbox {spec.sandbox.most.word}", "jobs run in containers")


def _build_resources(spec: Spec, options: Options) -> Json:
    """Return the requests and limits of the job's container. They are equal, except that disk space has no limit."""
    needs = spec.needs
    millicpus = max(1, round(needs.cpus * 1000))
    limits = {"cpu": f"{millicpus}m"}
    if needs.memory:
        limits["memory"] = str(needs.memory)
    if needs.gpus:
        gpu_resource = _get_single_value(options, "gpu-resource") or DEFAULT_GPU
        limits[gpu_resource] = str(needs.gpus)

    requests = dict(limits)
    if needs.disk:
        requests["ephemeral-storage"] = str(needs.disk)
    return {"limits": limits, "requests": requests}


def _get_single_value(options: Options, name: str) -> str:
    """Return the value of an option that takes one value with one field, or "" if it is not set."""
    if not options[name]:
        return ""
    [fields] = options[name]
    return fields[0]


def _build_volumes(spec: Spec, options: Options, batch: str) -> tuple[list[Json], list[Json]]:
    """Return the pod's volumes, and the mounts of the job's container. `batch` is the batch's id.

    The first two mounts are the attempt's directory and the ConfigMap. Helpers get only these, so the order matters.
    """
    volumes: dict[str, Json] = {}
    mounts = []

    def add_mount(source: Json, path: str, *, is_writable: bool) -> None:
        # Mounts of the same source share a volume, because a pod with two volumes for one claim never starts.
        source_id = str(source)
        if source_id not in volumes:
            volumes[source_id] = {"name": f"volume-{len(volumes)}", **source}
        mounts.append({"name": volumes[source_id]["name"], "mountPath": path, "readOnly": not is_writable})

    add_mount({"emptyDir": {}}, "/gridtui/job", is_writable=True)
    add_mount({"configMap": {"name": f"gridtui-{batch}"}}, "/gridtui/order", is_writable=False)
    # The default /dev/shm has only 64 MB.
    add_mount({"emptyDir": {"medium": "Memory"}}, "/dev/shm", is_writable=True)  # noqa: S108
    for mount in spec.sandbox.mounts:
        host_path = {"hostPath": {"path": mount.path, "type": "Directory"}}
        add_mount(host_path, mount.inside or mount.path, is_writable=mount.writable)
    for name, path, mode in options["claim"]:
        add_mount({"persistentVolumeClaim": {"claimName": name}}, path, is_writable=mode == ":rw")
    return list(volumes.values()), mounts


def _build_affinity(request: StartRequest) -> Json:
    """Return the rules for the choice of a node: allowed and excluded nodes, and the preference of `--pack`."""
    rules = []
    if request.allowed:
        rules.append({"key": HOSTNAME, "operator": "In", "values": list(request.allowed)})
    if request.excluded:
        rules.append({"key": HOSTNAME, "operator": "NotIn", "values": list(request.excluded)})

    affinity: Json = {}
    if rules:
        affinity["nodeAffinity"] = {
            "requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [{"matchExpressions": rules}]}
        }
    if request.spec.pack:  # prefer the nodes that already run pods of this queue
        term = {"topologyKey": HOSTNAME, "labelSelector": {"matchLabels": {QUEUE: request.key.queue}}}
        affinity["podAffinity"] = {
            "preferredDuringSchedulingIgnoredDuringExecution": [{"weight": 100, "podAffinityTerm": term}]
        }
    return affinity


def _build_labels(request: StartRequest, batch: str) -> Json:
    return {QUEUE: request.key.queue, NUMBER: str(request.key.id.number), BATCH: batch}


def _build_security_context(options: Options) -> Json:
    """Return the pod's security context, which has the user and the group of all its containers."""
    user = _NOBODY
    group = _NOBODY
    if options["user"]:
        [(user_text, group_text)] = options["user"]
        user = int(user_text)
        group = int(group_text or user_text)

    context = {
        "runAsUser": user,
        "runAsGroup": group,
        "runAsNonRoot": user != 0,
        "seccompProfile": {"type": "RuntimeDefault"},
    }
    writes_to_claims = any(mode == ":rw" for _, _, mode in options["claim"])
    if writes_to_claims:  # a new volume belongs to root
        context["fsGroup"] = group
        context["fsGroupChangePolicy"] = "OnRootMismatch"
    return context


def _build_helper(image: str, mounts: list[Json], *, is_root: bool) -> Json:
    """Return a helper container without its name and command. `mounts` are those of the job's container."""
    dropped_capabilities = [] if is_root else ["ALL"]
    return {
        "image": image,
        "workingDir": "/gridtui/job",
        "volumeMounts": mounts[:2],  # the attempt's directory and the ConfigMap; see `_build_volumes`
        "resources": {"requests": {"cpu": "10m", "memory": "32Mi"}, "limits": {"cpu": "1", "memory": "128Mi"}},
        "securityContext": {"allowPrivilegeEscalation": False, "capabilities": {"drop": dropped_capabilities}},
    }


def _build_job_container(spec: Spec, options: Options, default_image: str, mounts: list[Json]) -> Json:
    """Return the fields in which the job's container differs from a helper."""
    env: list[Json] = [{"name": "GRIDTUI_NODE", "valueFrom": {"fieldRef": {"fieldPath": "spec.nodeName"}}}]
    if not spec.needs.gpus:  # CUDA images ask the runtime for all GPUs, and `void` withdraws that
        env.append({"name": "NVIDIA_VISIBLE_DEVICES", "value": "void"})
    has_outputs = "1" if spec.outputs else "0"
    return {
        "name": "job",
        "image": spec.sandbox.image or default_image,
        "command": [*SCRIPT, "run_job", has_outputs],
        "env": env,
        "volumeMounts": mounts,
        "resources": _build_resources(spec, options),
        "terminationMessagePath": "/gridtui/message",  # Kubernetes shows this file's text in the pod's status
    }


def _translate_pod_options(options: Options) -> Json:
    """Return the fields of a pod that come only from the engine options."""
    tolerations = []
    for key, value, effect in options["toleration"]:
        operator = "Equal" if value else "Exists"
        tolerations.append({"key": key, "operator": operator, "value": value, "effect": effect})

    fields: Json = {
        "nodeSelector": {label: value for label, value in options["node-selector"]},  # noqa: C416 - for the type
        "imagePullSecrets": [{"name": name} for (name,) in options["pull-secret"]],
        "tolerations": tolerations,
    }
    for name, field in _POD_FIELDS.items():
        if options[name]:
            fields[field] = _get_single_value(options, name)
    return fields


def build_pod(request: StartRequest, settings: JobSettings, batch: str, *, uploads: bool = False) -> Json:
    """Return the template for the pods of a batch. Raises UsageError.

    It meets the `restricted` pod security standard, unless the job asks for more. The request must name its nodes by
    their host name labels. With `uploads`, the pod first waits for its inputs.
    """
    spec = request.spec
    _reject_unsupported(spec)
    options = _parse_options({**settings.kubernetes.options, **spec.engine_options})
    volumes, mounts = _build_volumes(spec, options, batch)
    security_context = _build_security_context(options)

    is_root = security_context["runAsUser"] == 0
    helper = _build_helper(settings.kubernetes.helper_image, mounts, is_root=is_root)
    # All containers start from the helper's fields. The job's container replaces most of them.
    job_container = helper | _build_job_container(spec, options, settings.kubernetes.image, mounts)
    files_container = helper | {"name": "files", "command": [*SCRIPT, "serve_files"]}
    init_containers = []
    if uploads:
        init_containers.append(helper | {"name": "inputs", "command": [*SCRIPT, "await_file", "inputs.tar"]})

    pod = {
        "restartPolicy": "Never",
        "automountServiceAccountToken": False,
        "enableServiceLinks": False,
        "terminationGracePeriodSeconds": max(1, round(settings.grace)),
        "securityContext": security_context,
        "initContainers": init_containers,
        "containers": [job_container, files_container],
        "volumes": volumes,
        "affinity": _build_affinity(request),
        **_translate_pod_options(options),
    }
    # Autoscalers must not evict the pod in order to free its node.
    annotations = {"cluster-autoscaler.kubernetes.io/safe-to-evict": "false", "karpenter.sh/do-not-disrupt": "true"}
    return {"metadata": {"labels": _build_labels(request, batch), "annotations": annotations}, "spec": pod}


def build_job(requests: Sequence[StartRequest], name: str, pod: Json) -> Json:
    """Return a Job that runs each attempt at most once, whatever happens to the others.

    Each request gets one index of the Job. `pod` is the template from `build_pod`.
    """
    keys = " ".join(str(request.key) for request in requests)
    annotations = {KEYS: keys, "gridtui/name": clean(requests[0].spec.name, 200)}
    return {
        "apiVersion": "batch/v1",
        "kind": "Job",
        "metadata": {"name": name, "labels": pod["metadata"]["labels"], "annotations": annotations},
        "spec": {
            "completionMode": "Indexed",
            "completions": len(requests),
            "parallelism": len(requests),
            "backoffLimitPerIndex": 0,  # no retries
            "podReplacementPolicy": "Failed",  # no second pod starts while the first is still terminating
            "template": pod,
        },
    }


def build_dependants(request: StartRequest, batch: str, files: Mapping[str, bytes]) -> dict[str, Json]:
    """Return the objects that must exist before a batch's Job, by their resource in the API.

    These are a ConfigMap with pod.sh and `files`, and, for a job without a network, a policy that blocks all traffic.
    """
    metadata = {"name": f"gridtui-{batch}", "labels": _build_labels(request, batch)}
    files = {"pod.sh": read_stripped_script(_POD_SCRIPT).encode(), **files}
    data = {name: base64.b64encode(content).decode() for name, content in files.items()}
    objects: dict[str, Json] = {
        "configmaps": {"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "binaryData": data}
    }
    if not request.spec.sandbox.network:
        objects["networkpolicies"] = {
            "apiVersion": "networking.k8s.io/v1",
            "kind": "NetworkPolicy",
            "metadata": metadata,
            "spec": {"podSelector": {"matchLabels": {BATCH: batch}}, "policyTypes": ["Ingress", "Egress"]},
        }
    return objects
