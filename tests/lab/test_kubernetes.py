"""The engine `kubernetes` on a real one-node cluster from conda-forge, and its pod under podman."""

from __future__ import annotations

import asyncio
import io
import json
import shutil
from dataclasses import replace
from pathlib import Path

import pytest
import yaml

from gridtui import Fleet
from gridtui.jobs.engines.archives import pack_inputs
from gridtui.jobs.engines.kubernetes import manifests
from gridtui.jobs.engines.kubernetes.batches import PERMISSIONS
from gridtui.jobs.engines.wrapper import build_wrapper
from gridtui.jobs.model import AttemptKey, Input, JobId, JobState, Mount, Needs, Sandbox, Spec, StartRequest
from gridtui.settings import JobSettings, KubernetesSettings, Settings
from tests.jobs.engines.contract import HOSTILE, QUEUE
from tests.jobs.engines.kubernetes import RealKubernetesContract, await_reason, temporary_namespace
from tests.programs import need
from tests.waiting import async_until

from . import image
from .docker import call, docker

DEBIAN = (13,)
PACKAGES = ("busybox-static", "catatonit", "containerd", "containernetworking-plugins", "openssl", "podman", "runc")
IMAGES = {13: image.Recipe("kubernetes", image.NODE_13, PACKAGES, "true")}
VERSION = "1.34.3"
PROGRAMS = ("etcd", "kube-apiserver", "kube-controller-manager", "kube-scheduler", "kubelet", "kubectl")
BUSYBOX = KubernetesSettings(image="localhost/busybox:lab", helper_image="localhost/busybox:lab")

pytestmark = pytest.mark.timeout(120)


@pytest.fixture(scope="module")
def node(lab):
    node = lab.node("node1")
    docker("cp", str(Path(__file__).with_name("kubernetes.sh")), f"{node.container}:/root/")
    lab.run(node.name, ["sh", "/root/kubernetes.sh", "image"], timeout=300)
    return node


@pytest.fixture(scope="module")
def kubeconfig(lab, node, tmp_path_factory):
    need("micromamba")  # it gets Kubernetes from conda-forge
    folder = tmp_path_factory.mktemp("kubernetes")
    packages = ["etcd", *(f"kubernetes-{part}={VERSION}" for part in ("server", "node", "client"))]
    call(["micromamba", "create", "-qy", "-p", str(folder / "env"), "-c", "conda-forge", *packages], timeout=900)
    for program in PROGRAMS:
        docker("cp", "-L", str(folder / "env" / "bin" / program), f"{node.container}:/usr/local/bin/", timeout=300)
    shutil.rmtree(folder / "env")
    lab.run(node.name, ["sh", "/root/kubernetes.sh", "cluster", node.address], timeout=900)
    docker("cp", f"{node.container}:/srv/k8s/kubeconfig", str(folder))
    return folder / "kubeconfig"


def kubectl(lab, *arguments):
    return lab.run("node1", ["kubectl", "--kubeconfig=/srv/k8s/kubeconfig", *arguments]).stdout.strip()


def test_podman_runs_the_pod(lab, node, tmp_path):
    (tmp_path / "in").write_text("input\n")
    spec = Spec('cat in; echo "$GRIDTUI_ITEM" | tee out; exit 3', inputs=(Input(str(tmp_path / "in"), "in"),))
    request = StartRequest(AttemptKey(QUEUE, JobId(1, 5), 1), spec, HOSTILE)
    pack_inputs(spec, inputs := io.BytesIO())
    files = {"wrapper": build_wrapper([request]), "inputs.tar": inputs.getvalue()}
    pod = manifests.build_pod(request, JobSettings(kubernetes=BUSYBOX), "batch")
    # The Job controller and the kubelet would set these.
    pod["spec"]["containers"][0]["env"] = [
        {"name": name, "value": "0"} for name in ("JOB_COMPLETION_INDEX", "GRIDTUI_NODE")
    ]
    objects = [
        manifests.build_dependants(request, "batch", files)["configmaps"],
        manifests.build_job([request], "g", pod),
    ]
    (tmp_path / "job.yaml").write_text("\n---\n".join(map(json.dumps, objects)))
    docker("cp", str(tmp_path / "job.yaml"), f"{node.container}:/root/")

    def podman(*arguments):
        return lab.run(node.name, ["podman", *arguments], timeout=240).stdout

    podman("kube", "play", "--network=none", "/root/job.yaml")
    assert podman("wait", "g-pod-job") == "3\n"
    assert podman("logs", "g-pod-job") == f"input\n{HOSTILE}\n"
    assert podman("exec", "g-pod-files", *manifests.SCRIPT, "read_file", "work/out", "0", "99") == f"{HOSTILE}\n"
    podman("kube", "down", "/root/job.yaml")


class TestLabCluster(RealKubernetesContract):
    @pytest.fixture
    async def settings(self, kubeconfig):
        async with temporary_namespace(replace(BUSYBOX, kubeconfig=str(kubeconfig))) as settings:
            yield settings

    async def test_missing_gpus_and_mounts_are_explained(self, bench, engine, api):
        gpus = {"nvidia.com/gpu": "1"}
        await api.call("PATCH", "/nodes/node1/status", {"status": {"capacity": gpus, "allocatable": gpus}})
        greedy = bench.build_request("true", needs=Needs(0.1, gpus=2))
        stuck = bench.build_request("true", sandbox=Sandbox(mounts=(Mount("/missing"),)))
        await engine.engine.start([greedy, stuck])
        await await_reason(engine, greedy, "Insufficient nvidia.com/gpu")
        await await_reason(engine, stuck, "/missing is not a directory")
        assert [(one.name, one.state, one.gpus) for one in await engine.engine.list_nodes()] == [("node1", "Ready", 1)]

    async def test_a_sweep_with_minimal_rights_survives_a_server_restart(
        self, lab, settings, kubeconfig, api, tmp_path
    ):
        scope = f"--namespace={settings.namespace}"
        for at, (path, verbs) in enumerate(PERMISSIONS.items()):
            kubectl(lab, scope, "create", "role", f"r{at}", f"--resource={path}", f"--verb={','.join(verbs)}")
            kubectl(
                lab,
                scope,
                "create",
                "rolebinding",
                f"r{at}",
                f"--role=r{at}",
                f"--serviceaccount={settings.namespace}:default",
            )
        config = yaml.safe_load(kubeconfig.read_text())
        config["users"][0]["user"]["token"] = kubectl(lab, scope, "create", "token", "default")
        (tmp_path / "config").write_text(json.dumps(config))
        jobs = JobSettings(engine="kubernetes", kubernetes=replace(settings, kubeconfig=str(tmp_path / "config")))
        lab.run("node1", ["mkdir", "-m", "777", "/srv/runs"])
        spec = Spec(
            "echo $GRIDTUI_INDEX | tee -a out extra /runs/all; until [ -e /runs/go ]; do sleep 1; done",
            needs=Needs(0.4),
            sandbox=Sandbox(mounts=(Mount("/srv/runs", "/runs", True),)),
            outputs=("out",),
            into=f"{tmp_path}/{{index}}",
        )

        async def is_running():
            return any(job.state is JobState.RUNNING for job in fleet.jobs.list())

        async with Fleet.open([lab.inventory], settings=Settings(jobs=jobs)) as fleet:
            number = await fleet.submit(spec, array=range(6))
            waiting = asyncio.create_task(fleet.jobs.wait())
            await async_until(is_running, timeout=300)
            lab.run("node1", ["sh", "-c", "systemctl kill -s KILL kube-apiserver; touch /srv/runs/go"])
            assert [(job.state, job.attempt) for job in await waiting] == [(JobState.SUCCEEDED, 1)] * 6
            assert [one.error for one in await fleet.jobs.fetch([JobId(number)])] == [None] * 6
        assert sorted(lab.run("node1", ["cat", "/srv/runs/all"]).stdout.split()) == list("012345")
        for index in "012345":
            assert {(tmp_path / index / name).read_text() for name in ("out", "extra")} == {f"{index}\n"}
        assert not (await api.list_all("jobs"))[0]
