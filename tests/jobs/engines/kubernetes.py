"""Tests of the engine `kubernetes` for any cluster. Subclasses provide the fixtures `settings` and `bench`."""

from __future__ import annotations

import asyncio
import os
import uuid
from contextlib import asynccontextmanager
from dataclasses import replace
from types import SimpleNamespace

import pytest

from gridtui._base.store import ensure_state_dir
from gridtui.errors import ConnectError, UsageError
from gridtui.jobs.engines.kubernetes import KubernetesEngine
from gridtui.jobs.engines.kubernetes.api import ApiClient
from gridtui.jobs.model import Cause, Input, Needs, Phase, SandboxLevel
from gridtui.settings import JobSettings, Settings
from tests.waiting import async_until

from .contract import LONG, QUEUE, Bench, ClusterContract, watched


def make_engine(settings, queue=QUEUE):
    return KubernetesEngine(SimpleNamespace(nodes={}, settings=Settings(jobs=JobSettings(kubernetes=settings))), queue)


def make_bench(settings, away, **values):
    defaults = {"needs": Needs(cpus=0.25)}
    return Bench(
        lambda: make_engine(settings), "", away, defaults=defaults, level=SandboxLevel.CONTAINER, tails=False, **values
    )


async def await_reason(engine, request, text):
    async def probe():
        report = await engine.poll(request.key)
        assert report.phase is Phase.WAITING, report
        return text in report.why

    await async_until(probe, timeout=300)


async def await_no_leftovers(api, kinds=("jobs", "pods", "configmaps", "networkpolicies")):
    async def probe():
        return not [kind for kind in kinds if (await api.list_all(kind, labelSelector=f"gridtui/queue={QUEUE}"))[0]]

    await async_until(probe, timeout=300)


@asynccontextmanager
async def temporary_namespace(settings):
    settings = replace(settings, namespace=f"gridtui-test-{uuid.uuid4().hex[:8]}")
    api = ApiClient(settings)

    async def has_account():
        return (await api.list_all("serviceaccounts"))[0]

    try:
        await api.call("POST", "/namespaces", {"metadata": {"name": settings.namespace}})
        try:
            await asyncio.wait_for(async_until(has_account, timeout=300), 120)
            yield settings
        finally:
            await api.call("DELETE", f"/namespaces/{settings.namespace}")
    finally:
        await api.close()


class KubernetesContract(ClusterContract):
    transfer_size = 3 << 20

    @pytest.fixture
    async def api(self, settings):
        yield (api := ApiClient(settings))
        await api.close()

    async def test_large_files_are_transferred_by_the_next_dispatcher(self, bench, api, tmp_path):
        (tmp_path / "in").write_bytes(data := os.urandom(self.transfer_size))
        request = bench.build_request(
            "head -c 2000000 in; mv in out",
            inputs=(Input(str(tmp_path / "in"), "in"),),
            outputs=("out",),
            needs=Needs(),
        )
        async with watched(bench) as first:
            await first.engine.start([request])
        async with watched(bench) as second:
            assert (await second.until(request.key, Phase.ENDED)).exit == 0
            await second.engine.fetch("", request.key, ("out",), tmp_path, tmp_path / "log", 16 << 20)
            await second.engine.remove("", [request.key])
        assert [(tmp_path / "out").read_bytes() == data, (tmp_path / "log").read_bytes() == data[:2000000]] == [
            True
        ] * 2
        await await_no_leftovers(api)
        assert not os.listdir(ensure_state_dir() / "kubernetes" / QUEUE)

    async def test_a_job_without_files_frees_its_node_and_survives_its_pod(self, bench, engine, api, settings):
        request = bench.build_request(r"printf 'a\r\n\377\0b'")
        await engine.engine.start([request])
        report = await engine.until(request.key, Phase.ENDED)
        reader = make_engine(settings, "")
        assert await reader.read("", request.key, 1, 100) == b"\r\n\377\0b"
        await reader.close()

        async def is_complete():
            return (await api.list_all("jobs"))[0][0].get("status", {}).get("completedIndexes")

        await async_until(is_complete, timeout=300)
        await api.call("DELETE", f"pods/{report.engine_id}")
        async with watched(bench) as second:
            report = await second.poll(request.key)
        assert (report.phase, report.exit) == (Phase.ENDED, 0) and "deleted before its log" in report.why

    async def test_removed_pods_are_reported_and_not_replaced(self, bench, engine, api):
        evicted, deleted = requests = bench.array(LONG, (1, 2))
        await engine.engine.start(requests)
        first, second = [(await engine.until(request.key, Phase.RUNNING)).engine_id for request in requests]
        eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": first}}
        await api.call("POST", f"pods/{first}/eviction", eviction)
        await api.call("DELETE", f"pods/{second}")
        assert (await engine.until(evicted.key, Phase.ENDED, Phase.LOST)).cause is Cause.EVICTED
        assert (await engine.until(deleted.key, Phase.ENDED, Phase.LOST)).why == "the pod was deleted"
        await await_no_leftovers(api, ("pods",))
        async with watched(bench) as later:
            for request in requests:
                await later.until(request.key, Phase.LOST)
        [job], _ = await api.list_all("jobs")
        await api.call("DELETE", f"jobs/{job['metadata']['name']}", {"propagationPolicy": "Background"})
        await await_no_leftovers(api)

    async def test_an_element_that_was_cancelled_without_a_pod_never_runs(self, bench, api):
        async def is_enforced():
            return (await api.call("GET", "resourcequotas/none")).get("status")

        async def get_exits():
            states = [
                one for pod in (await api.list_all("pods"))[0] for one in pod["status"].get("containerStatuses", ())
            ]
            ends = [one["state"].get("terminated") for one in states if one["name"] == "job"]
            return len(ends) == 2 and all(ends) and sorted(one["exitCode"] for one in ends)

        await api.call("POST", "resourcequotas", {"metadata": {"name": "none"}, "spec": {"hard": {"pods": "0"}}})
        await async_until(is_enforced, timeout=300)
        cancelled, other = requests = bench.array("exit 7", (1, 2))
        async with watched(bench) as first:
            await first.engine.validate(other)
            await first.engine.start(requests)
            await await_reason(first, other, "FailedCreate: exceeded quota: none")
            await first.engine.terminate("", [cancelled.key], grace=1)
            assert (await first.until(cancelled.key, Phase.ENDED)).cause is Cause.CANCELLED
        await api.call("DELETE", "resourcequotas/none")
        assert await async_until(get_exits, timeout=300) == [7, 143]

    async def test_concurrent_dispatchers_submit_each_key_once(self, bench, engine, api):
        requests = bench.array("true", range(6), engine_options={"node-selector": "no=such"})
        async with watched(bench) as second:
            await asyncio.gather(engine.engine.start(requests[:4]), second.engine.start(requests[2:]))
        keys = [
            key
            for job in (await api.list_all("jobs"))[0]
            for key in job["metadata"]["annotations"]["gridtui/keys"].split()
        ]
        assert sorted(keys) == [str(request.key) for request in requests]
        await await_reason(engine, requests[-1], "Unschedulable: 0/")
        await engine.engine.remove("", [request.key for request in requests])
        await await_no_leftovers(api)


class RealKubernetesContract(KubernetesContract):
    transfer_size = 100 << 20

    @pytest.fixture
    def bench(self, settings):
        async def refuse(_):
            raise ConnectError("away")

        with pytest.MonkeyPatch.context() as patch:
            yield make_bench(
                settings,
                lambda gone: patch.setattr(ApiClient, "connect", refuse) if gone else patch.undo(),
                run=None,
                patience=180,
            )

    async def test_the_memory_limit_is_enforced(self, bench, engine):
        # With cgroup v1, containerd can miss the event if the container ends at the same moment.
        request = bench.build_request(
            "dd if=/dev/zero of=/dev/null bs=200M count=1 || { sleep 3; exit 137; }", needs=Needs(0.5, 40 << 20)
        )
        await engine.engine.start([request])
        report = await engine.until(request.key, Phase.ENDED)
        assert (report.cause, report.exit) == (Cause.MEMORY, 137)

    async def test_admission_accepts_the_default_pod_and_rejects_others(self, bench, engine, api, settings):
        labels = {"pod-security.kubernetes.io/enforce": "restricted"}
        await api.call("PATCH", f"/namespaces/{settings.namespace}", {"metadata": {"labels": labels}})
        request = bench.build_request("id -u; test ! -e /var/run/secrets/kubernetes.io")
        await engine.engine.start([request])
        report = await engine.until(request.key, Phase.ENDED)
        assert (report.exit, await engine.log(report)) == (0, b"65534\n")
        for name, value, text in (
            ("user", "0", "violates PodSecurity"),
            ("service-account", "missing", "not found"),
            ("priority-class", "missing", "no PriorityClass"),
            ("toleration", "a:Never", "Unsupported value"),
        ):
            with pytest.raises(UsageError, match=text):
                await engine.engine.validate(bench.build_request("true", engine_options={name: value}))
        await engine.engine.start([root := bench.build_request("true", engine_options={"user": "0"})])
        await await_reason(engine, root, "violates PodSecurity")
