"""Translation to and from Kubernetes objects."""

from __future__ import annotations

import os
from datetime import UTC, datetime

import pytest

from gridtui.errors import UsageError
from gridtui.jobs.engines.kubernetes import manifests, transfers
from gridtui.jobs.engines.kubernetes.reports import PodState, build_nodes, build_report, parse_job, parse_quantity
from gridtui.jobs.model import (
    AttemptKey,
    Cause,
    Idle,
    JobId,
    Mount,
    Needs,
    Phase,
    Sandbox,
    SandboxLevel,
    Spec,
    StartRequest,
)
from gridtui.settings import JobSettings, KubernetesSettings
from tests.jobs.engines.fake_kubernetes import Refused, check_schema

KEY = AttemptKey("c0ffee00", JobId(1), 1)
BATCH = "0123456789abcdef"


def build_job(**values):
    request = StartRequest(KEY, Spec("true", **values), allowed=("a", "b"), excluded=("b",))
    settings = JobSettings(kubernetes=KubernetesSettings(options={"priority-class": "low", "runtime-class": "kata"}))
    return manifests.build_job([request], "gridtui-c0ffee00-1-1", manifests.build_pod(request, settings, BATCH))


@pytest.mark.parametrize("version", ["1.29", "1.34"])
def test_all_requirements_reach_the_pod(version):
    options = {
        "claim": "data:/in,data:/out:rw",
        "gpu-resource": "amd.com/gpu",
        "node-selector": "a/b=c,d=",
        "runtime-class": "",
        "pull-secret": "registry",
        "service-account": "robot",
        "toleration": "gpu,team=x:NoSchedule",
        "user": "5:6",
    }
    sandbox = Sandbox(image="python:3", mounts=(Mount("/srv"),))
    job = build_job(needs=Needs(1.5, 1024, 2, disk=9), sandbox=sandbox, pack=True, engine_options=options)
    check_schema("jobs", job, version)
    pod = job["spec"]["template"]["spec"]
    main = pod["containers"][0]
    assert main["resources"]["requests"] == {
        "cpu": "1500m",
        "memory": "1024",
        "amd.com/gpu": "2",
        "ephemeral-storage": "9",
    }
    assert [tuple(one.values()) for one in main["volumeMounts"][3:]] == [
        ("volume-3", "/srv", True),
        ("volume-4", "/in", True),
        ("volume-4", "/out", False),
    ]
    assert (main["image"], pod["priorityClassName"], pod.get("runtimeClassName")) == ("python:3", "low", None)
    assert pod["nodeSelector"] == {"a/b": "c", "d": ""} and pod["securityContext"]["runAsGroup"] == 6
    assert [one["operator"] for one in pod["tolerations"]] == ["Exists", "Equal"]
    assert "'NotIn', 'values': ['b']" in str(pod["affinity"])
    main["misspelt"] = 1
    with pytest.raises(Refused):
        check_schema("jobs", job, version)


@pytest.mark.parametrize(
    "values",
    [
        {"idle": Idle()},
        {"needs": Needs(gpus=1, gpu_memory=1)},
        {"sandbox": Sandbox(most=SandboxLevel.BWRAP)},
        {"engine_options": {"user": "1,2"}},
        {"engine_options": {"claim": "data"}},
    ],
)
def test_unsupported_requirements_are_rejected(values):
    with pytest.raises(UsageError):
        build_job(**values)


RUNNING = {"running": {"startedAt": "2026-01-01T00:00:00Z"}}
DONE = "exit=0 cause=exit wrote=3 files=0"


def ended(code, reason="Error", message=""):
    return {"terminated": {"exitCode": code, "reason": reason, "message": message}}


def containers(job, files=RUNNING):
    return {"containerStatuses": [{"name": "job", "state": job}, {"name": "files", "state": files}]}


def disrupted(reason):
    return containers(RUNNING) | {"conditions": [{"type": "DisruptionTarget", "status": "True", "reason": reason}]}


def failed(reason, message=""):
    return {"phase": "Failed", "reason": reason, "message": message}


@pytest.mark.parametrize(
    ("status", "deleted_in", "expected"),
    [
        (containers({"waiting": {"reason": "ImagePullBackOff", "message": "\033[2J"}}), None, Phase.WAITING),
        (containers({"waiting": {"reason": "InvalidImageName"}}), None, Cause.INVALID),
        (containers(ended(128, "StartError", 'exec: "/bin/sh": no such file or directory')), None, Cause.INVALID),
        (containers(ended(125, message="the image has no dd\n")), None, Cause.INVALID),
        (containers(ended(137, "OOMKilled")), None, Cause.MEMORY),
        (containers(ended(0, "OOMKilled", DONE)), None, Cause.EXIT),
        (containers(ended(0, message=f"released {DONE}")), None, Phase.RUNNING),
        (containers(ended(255, "Unknown"), ended(255, "Unknown")), None, Phase.LOST),
        (containers(ended(0, message=DONE)), 2999, Phase.LOST),
        (disrupted("PreemptionByScheduler"), 2999, Phase.RUNNING),
        (disrupted("PreemptionByScheduler"), 2000, Cause.EVICTED),
        (disrupted("DeletionByTaintManager"), 2000, Phase.LOST),
        (failed("Evicted", "The node was low on resource: memory."), None, Cause.EVICTED),
        (failed("Evicted", "Pod ephemeral local storage usage exceeds the total limit"), None, Cause.DISK),
        (failed("OutOfcpu"), None, Cause.REFUSED),
    ],
)
def test_pod_states(status, deleted_in, expected):
    job = build_job()
    job["metadata"]["uid"] = "job"
    pod = PodState(BATCH, 0, "pod", "uid", "node", status, deleted_in and datetime(deleted_in, 1, 1, tzinfo=UTC))
    report = build_report(parse_job(job), 0, pod, {})
    assert (report.cause or report.phase) is expected and report.why.isprintable()


def test_quantities():
    assert list(map(parse_quantity, ["250m", "1.5Ki", "1e3", "1E", "2k", "x"])) == [0.25, 1536, 1000, 1e18, 2000, 0]


def test_free_resources_follow_the_scheduler():
    def ask(cpu, **fields):
        return {"resources": {"requests": {"cpu": cpu, "amd.com/gpu": "1"}}, **fields}

    node = {"metadata": {"name": "n"}, "status": {"allocatable": {"cpu": "8", "amd.com/gpu": "4"}}}
    spec = {
        "nodeName": "n",
        "initContainers": [ask("500m", restartPolicy="Always"), ask("3")],
        "containers": [ask("1")] * 2,
    }
    [found] = build_nodes([node], [{"spec": spec}])
    assert (found.closed, found.free_cpus, found.free_gpus) == ("not ready", 4.5, 1)
    assert build_nodes([node], None)[0].free_cpus is None


def test_the_oldest_kept_files_make_room(monkeypatch):
    monkeypatch.setattr(transfers, "KEEP_BYTES", 10)
    local = transfers.LocalFiles(KEY.queue)
    for name, days in (("new.tar", 1), ("old.tar", 2), ("old.report", 2), (".x.part", 8), ("1-a.inputs", 9)):
        local.path(name).write_text("1234")
        os.utime(local.path(name), (0, datetime.now(UTC).timestamp() - days * 86400))
    assert not local.make_room(11) and local.make_room(4)
    assert sorted(os.listdir(local.path())) == ["1-a.inputs", "new.tar"]
