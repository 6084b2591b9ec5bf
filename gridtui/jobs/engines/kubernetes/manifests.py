"""Translate start requests into a Job, its ConfigMap and its NetworkPolicy.

The job's text and variables are only in the ConfigMap, so Kubernetes never expands a `$(NAME)` in them.
"""

from __future__ import annotations

import base64
import re
from collections.abc import Mapping, Sequence
from pathlib import Path

from ....errors import UsageError
from ....model import clean
from ....settings import JobSettings
from ...model import SandboxLevel, Spec, StartRequest
from .api import Json

QUEUE, NUMBER, BATCH = "gridtui/queue", "gridtui/number", "gridtui/batch"
"""Labels. A batch's id is random, because a Job's name is reused after its deletion."""
KEYS = "gridtui/keys"
"""The Job's annotation with the attempts, in the order of the completion indices."""
INDEX = "batch.kubernetes.io/job-completion-index"
HOSTNAME = "kubernetes.io/hostname"
SCRIPT = ("/bin/sh", "../order/pod.sh")
MAX_CONFIG = 900_000
"""Bytes of script and inputs in a ConfigMap, which holds 1 MiB."""
DEFAULT_GPU = "nvidia.com/gpu"

_NAME = r"[a-z0-9][a-z0-9.-]*"
_KEY = r"[\w./-]+"
_OPTIONS = {
    "claim": (rf"({_NAME}):(/[^:]+)(:r[ow])?", "NAME:/PATH[:rw],..."),
    "gpu-resource": (rf"({_NAME}/{_KEY})", "DOMAIN/NAME"),
    "node-selector": (rf"({_KEY})=([\w.-]*)", "LABEL=VALUE,..."),
    "priority-class": (f"({_NAME})", "NAME"),
    "pull-secret": (f"({_NAME})", "NAME,..."),
    "runtime-class": (f"({_NAME})", "NAME"),
    "service-account": (f"({_NAME})", "NAME"),
    "toleration": (rf"({_KEY})(?:=([\w.-]+))?(?::(\w+))?", "KEY[=VALUE][:EFFECT],..."),
    "user": (r"(\d{1,10})(?::(\d{1,10}))?", "UID[:GID]"),
}
_POD_FIELDS = {
    "priority-class": "priorityClassName",
    "runtime-class": "runtimeClassName",
    "service-account": "serviceAccountName",
}
Options = Mapping[str, Sequence[tuple[str, ...]]]


def _parse_options(texts: Mapping[str, str]) -> Options:
    """Return the fields of each option's values. An empty text removes a default."""
    options: dict[str, list[tuple[str, ...]]] = {name: [] for name in _OPTIONS}
    for name, text in texts.items():
        if name not in _OPTIONS:
            raise UsageError(f"unknown kubernetes option {name!r}", hint=f"use {', '.join(_OPTIONS)}")
        pattern, form = _OPTIONS[name]
        for value in filter(None, text.split(",") if form.endswith("...") else [text]):
            match = re.fullmatch(pattern, value, re.ASCII)
            if not match:
                raise UsageError(f"invalid kubernetes option {name}={clean(text, 100)}", hint=f"use {name}={form}")
            options[name].append(match.groups(""))
    return options


def _reject_unsupported(spec: Spec) -> None:
    for wanted, option, hint in (
        (spec.idle, "--idle", "use --engine-option priority-class=NAME"),
        (spec.needs.gpu_share, "a part of a GPU", "use --gpus 1"),
        (spec.needs.gpu_id, "--gpu-id", "use --gpus"),
        (spec.needs.gpu_memory, "--gpu-memory", "use --engine-option node-selector=LABEL=VALUE"),
        (spec.sandbox.most < SandboxLevel.CONTAINER, f"--sandbox {spec.sandbox.most.word}", "jobs run in containers"),
    ):
        if wanted:
            raise UsageError(f"the engine kubernetes does not support {option}", hint=hint)


def _build_resources(spec: Spec, options: Options) -> Json:
    needs = spec.needs
    [(gpu,)] = options["gpu-resource"] or [(DEFAULT_GPU,)]
    amounts = {"cpu": f"{max(1, round(needs.cpus * 1000))}m", "memory": needs.memory, gpu: needs.gpus}
    limits = {name: str(amount) for name, amount in amounts.items() if amount}
    return {"limits": limits, "requests": limits | ({"ephemeral-storage": str(needs.disk)} if needs.disk else {})}


def _build_volumes(spec: Spec, options: Options, batch: str) -> tuple[list[Json], list[Json]]:
    """Return volumes and their mounts. Helpers get the first two."""
    wanted: list[tuple[Json, str, bool]] = [
        ({"emptyDir": {}}, "/gridtui/job", True),
        ({"configMap": {"name": f"gridtui-{batch}"}}, "/gridtui/order", False),
        ({"emptyDir": {"medium": "Memory"}}, "/dev/shm", True),  # noqa: S108 - the default has only 64 MB
    ]
    wanted += [
        ({"hostPath": {"path": mount.path, "type": "Directory"}}, mount.inside or mount.path, mount.writable)
        for mount in spec.sandbox.mounts
    ]
    wanted += [
        ({"persistentVolumeClaim": {"claimName": name}}, path, mode == ":rw") for name, path, mode in options["claim"]
    ]
    volumes: dict[str, Json] = {}  # a pod with two volumes for one claim never starts
    mounts = []
    for source, path, writable in wanted:
        volume = volumes.setdefault(str(source), {"name": f"volume-{len(volumes)}", **source})
        mounts.append({"name": volume["name"], "mountPath": path, "readOnly": not writable})
    return list(volumes.values()), mounts


def _build_affinity(request: StartRequest) -> Json:
    affinity: Json = {}
    rules = [
        {"key": HOSTNAME, "operator": operator, "values": list(names)}
        for operator, names in (("In", request.allowed), ("NotIn", request.excluded))
        if names
    ]
    if rules:
        affinity["nodeAffinity"] = {
            "requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [{"matchExpressions": rules}]}
        }
    if request.spec.pack:
        term = {"topologyKey": HOSTNAME, "labelSelector": {"matchLabels": {QUEUE: request.key.queue}}}
        affinity["podAffinity"] = {
            "preferredDuringSchedulingIgnoredDuringExecution": [{"weight": 100, "podAffinityTerm": term}]
        }
    return affinity


def _build_labels(request: StartRequest, batch: str) -> Json:
    return {QUEUE: request.key.queue, NUMBER: str(request.key.id.number), BATCH: batch}


def build_pod(request: StartRequest, settings: JobSettings, batch: str, *, uploads: bool = False) -> Json:
    """Return a template that meets the `restricted` pod security standard, unless the job asks for more. Raises UsageError.

    The request's nodes are host name labels. With `uploads`, the pod first waits for its inputs.
    """
    spec = request.spec
    own = settings.kubernetes
    _reject_unsupported(spec)
    options = _parse_options({**own.options, **spec.engine_options})
    volumes, mounts = _build_volumes(spec, options, batch)
    [(user, group)] = options["user"] or [("65534", "")]
    helper = {
        "image": own.helper_image,
        "workingDir": "/gridtui/job",
        "volumeMounts": mounts[:2],
        "resources": {"requests": {"cpu": "10m", "memory": "32Mi"}, "limits": {"cpu": "1", "memory": "128Mi"}},
        "securityContext": {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"] if int(user) else []}},
    }
    env: list[Json] = [{"name": "GRIDTUI_NODE", "valueFrom": {"fieldRef": {"fieldPath": "spec.nodeName"}}}]
    if not spec.needs.gpus:  # CUDA images ask the runtime for all GPUs
        env.append({"name": "NVIDIA_VISIBLE_DEVICES", "value": "void"})
    job = helper | {
        "name": "job",
        "image": spec.sandbox.image or own.image,
        "command": [*SCRIPT, "run_job", "1" if spec.outputs else "0"],
        "env": env,
        "volumeMounts": mounts,
        "resources": _build_resources(spec, options),
        "terminationMessagePath": "/gridtui/message",
    }
    receiver = helper | {"name": "inputs", "command": [*SCRIPT, "await_file", "inputs.tar"]}
    writes_claims = any(mode == ":rw" for _, _, mode in options["claim"])
    pod = {
        "restartPolicy": "Never",
        "automountServiceAccountToken": False,
        "enableServiceLinks": False,
        "terminationGracePeriodSeconds": max(1, round(settings.grace)),
        "securityContext": {
            "runAsUser": int(user),
            "runAsGroup": int(group or user),
            "runAsNonRoot": int(user) != 0,
            "seccompProfile": {"type": "RuntimeDefault"},
            # A new volume belongs to root.
            **({"fsGroup": int(group or user), "fsGroupChangePolicy": "OnRootMismatch"} if writes_claims else {}),
        },
        "initContainers": [receiver] if uploads else [],
        "containers": [job, helper | {"name": "files", "command": [*SCRIPT, "serve_files"]}],
        "volumes": volumes,
        "affinity": _build_affinity(request),
        "nodeSelector": {label: value for label, value in options["node-selector"]},  # noqa: C416 - for the type
        "imagePullSecrets": [{"name": name} for (name,) in options["pull-secret"]],
        "tolerations": [
            {"key": key, "operator": "Equal" if value else "Exists", "value": value, "effect": effect}
            for key, value, effect in options["toleration"]
        ],
        **{field: value for name, field in _POD_FIELDS.items() for (value,) in options[name]},
    }
    annotations = {"cluster-autoscaler.kubernetes.io/safe-to-evict": "false", "karpenter.sh/do-not-disrupt": "true"}
    return {"metadata": {"labels": _build_labels(request, batch), "annotations": annotations}, "spec": pod}


def build_job(requests: Sequence[StartRequest], name: str, pod: Json) -> Json:
    """Return a Job that runs each attempt at most once, whatever happens to the others."""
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
            "backoffLimitPerIndex": 0,
            "podReplacementPolicy": "Failed",
            "template": pod,
        },
    }


def build_dependants(request: StartRequest, batch: str, files: Mapping[str, bytes]) -> dict[str, Json]:
    """Return the objects that must exist before the Job, by resource."""
    metadata = {"name": f"gridtui-{batch}", "labels": _build_labels(request, batch)}
    files = {"pod.sh": Path(__file__).with_name("pod.sh").read_bytes(), **files}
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
