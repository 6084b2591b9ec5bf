"""The engine `kubernetes` against a fake API server, and against the cluster of `$KUBECONFIG` in temporary namespaces.

`$GRIDTUI_TEST_IMAGE` names a busybox image for a cluster without access to Docker Hub.
"""

from __future__ import annotations

import asyncio
import json
import os
import ssl
import sys
from dataclasses import replace

import pytest

from gridtui import Fleet
from gridtui.errors import EngineError, UsageError
from gridtui.jobs.engines.kubernetes.api import ApiClient
from gridtui.jobs.model import Cause, Phase, Sandbox
from gridtui.settings import JobSettings, KubernetesSettings, Settings
from tests.waiting import async_until

from .contract import LONG, watched
from .fake_kubernetes import FakeCluster
from .kubernetes import (
    KubernetesContract,
    RealKubernetesContract,
    await_no_leftovers,
    make_bench,
    temporary_namespace,
)

pytestmark = pytest.mark.slow


@pytest.mark.skipif(not os.environ.get("KUBECONFIG"), reason="KUBECONFIG is not set")
@pytest.mark.timeout(600)
class TestOwnCluster(RealKubernetesContract):
    test_a_job_waits_with_a_reason_for_its_drained_node = None  # it would affect other users

    @pytest.fixture
    async def settings(self):
        image = os.environ.get("GRIDTUI_TEST_IMAGE") or KubernetesSettings().helper_image
        async with temporary_namespace(KubernetesSettings(image=image, helper_image=image)) as settings:
            yield settings


class TestFakeCluster(KubernetesContract):
    @pytest.fixture
    async def fake(self, tmp_path):
        async with FakeCluster(tmp_path / "cluster") as fake:
            yield fake

    @pytest.fixture
    def settings(self, fake):
        return KubernetesSettings(str(fake.kubeconfig))

    @pytest.fixture
    def bench(self, fake, settings):
        return make_bench(settings, lambda gone: setattr(fake, "away", gone))

    async def test_functions_run_as_jobs(self, settings, fake, tmp_path):
        (tmp_path / "hosts").write_text("here ansible_connection=local\n")
        jobs = JobSettings(engine="kubernetes", kubernetes=settings)
        async with Fleet.open([tmp_path / "hosts"], Settings(jobs=jobs)) as fleet:
            assert list(map(len, await fleet.map(os.urandom, [1, 100_000]))) == [1, 100_000]
        assert not fake.objects["jobs"]

    async def test_throttling_and_expired_versions_lose_nothing(self, bench, engine, fake):
        fake.faults += [("POST .*/jobs$", 429), ("continue=", 410)]
        requests = bench.array("true", range(5), engine_options={"node-selector": "no=such"})
        assert [report.phase for report in await engine.engine.start(requests)] == [Phase.WAITING] * 5
        await async_until(lambda: "watch=" in fake.requests[-1])
        assert not fake.faults
        fake.requests.clear()
        await engine.poll(requests[0].key)
        assert len(fake.requests) == 1
        fake.save("pods", next(iter(fake.objects["pods"].values())), "DELETED")
        fake.compacted = len(fake.history)
        await async_until(lambda: any(one.phase is Phase.LOST for one in engine.reported.get(requests[0].key, ())))

    async def test_a_delayed_request_collides_with_the_resent_starts(self, bench, engine, fake):
        requests = bench.array("true", range(3), engine_options={"node-selector": "no=such"})
        async with watched(bench) as second:
            fake.faults.append(("POST .*/jobs$", lambda: second.engine.start(requests[1:])))
            assert len(await engine.engine.start(requests[:2])) == 2
        assert [job["spec"]["completions"] for job in fake.objects["jobs"].values()] == [2, 1]

    @pytest.mark.parametrize("step", ["POST .*/jobs$", "PATCH .*/configmaps", "DELETE .*/configmaps", "DELETE .*/jobs"])
    async def test_interrupted_changes_leave_nothing(self, bench, engine, fake, api, step):
        fake.faults.append((step, 503))
        request = bench.build_request("true", engine_options={"node-selector": "no=such"})
        for _ in range(2):
            assert all(report.phase is Phase.WAITING for report in await engine.engine.start([request]))
        assert len(fake.objects["jobs"]) == 1
        await engine.engine.remove("", [request.key])
        assert (await engine.poll(request.key)).phase is Phase.UNKNOWN and not fake.faults
        await await_no_leftovers(api)

    async def test_cancelling_an_array_needs_few_requests(self, bench, engine, fake, api):
        requests = bench.array("true", range(20), engine_options={"node-selector": "no=such"})
        await engine.engine.start(requests)
        fake.requests.clear()
        await engine.engine.terminate("", [request.key for request in requests], grace=1)
        await engine.engine.remove("", [request.key for request in requests])
        changes = [one for one in fake.requests if not one.startswith("GET")]
        assert len(changes) == 6 and not any("/pods" in one for one in changes), "deleting 1,000 pods takes a minute"
        await await_no_leftovers(api)

    async def test_a_batch_is_split_to_fit(self, bench, engine, fake):
        requests = bench.array("true", range(3), engine_options={"node-selector": "no=such"})
        sizes = (600_000, 600_000, 1_000_000)
        reports = await engine.engine.start(
            [replace(one, item="x" * size) for one, size in zip(requests, sizes, strict=True)]
        )
        assert {one.key.id.index: one.cause for one in reports} == {0: None, 1: None, 2: Cause.INVALID}

    async def test_renewed_credentials_are_used(self, bench, engine, fake):
        key = bench.build_request("true").key
        fake.token = "second"
        assert await engine.poll(key) is None and "rejected the credentials" in engine.engine.last_error("")
        reply = json.dumps({"status": {"token": "second"}})
        fake.write_kubeconfig(
            {"exec": {"apiVersion": "client.authentication.k8s.io/v1", "command": "echo", "args": [reply]}}
        )
        assert await engine.poll(key) and not engine.engine.last_error("")

    async def test_another_context_does_not_lose_jobs(self, bench, engine, fake):
        await engine.engine.start([request := bench.build_request(LONG)])
        fake.write_kubeconfig({"token": fake.token}, context="other")
        async with watched(bench) as second:
            assert await second.poll(request.key) is None and "context fake" in second.engine.last_error("")
            await engine.engine.remove("", [request.key])
            assert await second.poll(request.key)

    async def test_rights_in_the_namespace_are_enough(self, bench, engine, fake):
        fake.forbidden = {"nodes", "events", "networkpolicies"}
        with pytest.raises(UsageError, match=r"create networkpolicies.*use --network"):
            await engine.engine.validate(bench.build_request(LONG))
        await engine.engine.start([request := bench.build_request(LONG, sandbox=Sandbox(network=True))])
        await engine.until(request.key, Phase.RUNNING)
        assert [(one.name, one.cpus) for one in await engine.engine.list_nodes()] == [("node1", None)]
        with pytest.raises(EngineError, match="forbidden"):
            await engine.engine.drain("node1", True, "")

    async def test_unusable_configurations_are_explained(self, bench, fake, monkeypatch):
        async def get_trouble():
            async with watched(bench) as one:
                assert not await one.engine.start([bench.build_request("true")])
                return one.engine.last_error("")

        for cluster, text in (
            ({"insecure-skip-tls-verify": True}, "not verified"),
            ({"certificate-authority": None}, "certificate"),
            ({"tls-server-name": "other"}, "mismatch"),
        ):
            fake.write_kubeconfig({"token": fake.token}, **cluster)
            assert text in await get_trouble()
        fake.kubeconfig.write_text("token: [secret")
        assert (await get_trouble()).endswith("not YAML")
        fake.kubeconfig.unlink()
        assert "cannot find kubeconfig" in await get_trouble()
        monkeypatch.setitem(sys.modules, "lightkube", None)
        assert "the extra `kubernetes`" in await get_trouble()
        assert not fake.requests


async def test_concurrent_requests_run_a_credential_plugin_once(tmp_path):
    async with FakeCluster(tmp_path / "fake") as fake:
        (tmp_path / "reply").write_text(json.dumps({"status": {"token": fake.token}}))
        plugin = {"apiVersion": "v1", "command": "sh", "args": ["-c", f"cd {tmp_path}; echo >>runs; cat reply"]}
        fake.write_kubeconfig({"exec": plugin})
        client = ApiClient(KubernetesSettings(kubeconfig=str(fake.kubeconfig)))
        for runs in (1, 2):
            await asyncio.gather(*(client.call("GET", "pods") for _ in range(16)))
            assert (tmp_path / "runs").read_text() == "\n" * runs
            fake.token = "renewed"
            (tmp_path / "reply").write_text(json.dumps({"status": {"token": fake.token}}))
        await client.close()


async def test_a_credential_plugin_may_return_a_certificate(tmp_path):
    async with FakeCluster(tmp_path / "fake") as fake:
        fake.tls.verify_mode = ssl.CERT_REQUIRED
        fake.tls.load_verify_locations(fake.folder / "ca")
        certificate, key = ((fake.folder / name).read_text() for name in ("ca", "key"))
        reply = {"status": {"clientCertificateData": certificate, "clientKeyData": key, "token": fake.token}}
        fake.write_kubeconfig({"exec": {"apiVersion": "v1", "command": "echo", "args": [json.dumps(reply)]}})
        client = ApiClient(KubernetesSettings(kubeconfig=str(fake.kubeconfig)))
        assert (await client.call("GET", "pods"))["items"] == []
        await client.close()
