"""An API server with a Job controller and one node, which runs the containers' commands as local processes.

Objects must match the published OpenAPI schema. Messages and statuses are those of Kubernetes 1.34
(tests/lab/test_kubernetes.py).
"""

from __future__ import annotations

import asyncio
import base64
import contextlib
import copy
import json
import os
import re
import ssl
import subprocess
import uuid
from asyncio.subprocess import DEVNULL, PIPE, STDOUT
from datetime import UTC, datetime, timedelta
from functools import cache
from importlib.resources import files
from urllib.parse import parse_qs, urlsplit

import jsonschema
import wsproto
from wsproto.events import AcceptConnection, BytesMessage, CloseConnection

from tests import leftovers
from tests.waiting import async_until

INDEX = "batch.kubernetes.io/job-completion-index"
SCHEMAS = {
    "jobs": "batch.v1.Job",
    "pods": "core.v1.Pod",
    "nodes": "core.v1.Node",
    "configmaps": "core.v1.ConfigMap",
    "resourcequotas": "core.v1.ResourceQuota",
    "networkpolicies": "networking.v1.NetworkPolicy",
    "selfsubjectaccessreviews": "authorization.v1.SelfSubjectAccessReview",
}
PAGE_SIZE = 3
"""A server may return fewer objects than the client allows."""


class Refused(Exception):
    """A status code and a message."""


@cache
def load_definitions(version):
    path = files("kubernetes_validate") / f"kubernetes-json-schema/v{version}.0-local-strict/_definitions.json"
    return json.loads(re.sub(r'"[^"]*#/\$defs/', '"#/$defs/', path.read_text()))["$defs"]


def check_schema(resource, item, version="1.34"):
    schema = {"$ref": f"#/$defs/io.k8s.api.{SCHEMAS[resource]}", "$defs": load_definitions(version)}
    for error in jsonschema.Draft202012Validator(schema).iter_errors(item):
        raise Refused(422, f"{error.json_path}: {error.message}")


def merge(target, patch):
    """RFC 7386."""
    for name, value in patch.items():
        if value is None:
            target.pop(name, None)
        else:
            target[name] = merge(target.get(name, {}), value) if isinstance(value, dict) else value
    return target


def matches(item, query):
    terms = re.findall(r"([^,= ]+)(?:=([^,]*)| in \((.*?)\))", query.get("labelSelector", ""))
    return all(item["metadata"].get("labels", {}).get(key) in (one or many).split(",") for key, one, many in terms)


class FakeCluster:
    def __init__(self, folder):
        self.folder = folder
        self.kubeconfig = folder / "kubeconfig"
        self.objects = {resource: {} for resource in (*SCHEMAS, "events")}
        self.history = []
        self.compacted = 0
        self.pages = []
        self.token = "first"
        self.away = False
        self.forbidden = set()
        self.requests = []
        self.faults = []
        """A pattern for `METHOD URL`, and a status or a coroutine function to run first. Each applies once."""
        self.tasks = set()
        self.failures = []

    async def __aenter__(self):
        self.folder.mkdir()
        command = (
            "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout key -out ca"
            " -subj /CN=fake -addext subjectAltName=IP:127.0.0.1"
        )
        await asyncio.to_thread(subprocess.run, command.split(), cwd=self.folder, check=True, capture_output=True)
        tls = self.tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        tls.load_cert_chain(self.folder / "ca", self.folder / "key")
        self.server = await asyncio.start_server(lambda *ends: self.spawn(self.serve(*ends)), "127.0.0.1", ssl=tls)
        self.write_kubeconfig({"token": self.token})
        status = {"allocatable": {"cpu": "4", "memory": "8Gi"}, "conditions": [{"type": "Ready", "status": "True"}]}
        self.node = self.save("nodes", {"metadata": {"name": "node1"}, "spec": {}, "status": status})
        return self

    async def __aexit__(self, *_):
        self.server.close()
        while self.tasks:
            for task in self.tasks:
                task.cancel()
            await asyncio.wait(self.tasks)
        leftovers.kill(self.folder)
        assert not self.failures, self.failures

    def write_kubeconfig(self, user, context="fake", **cluster):
        server = f"https://127.0.0.1:{self.server.sockets[0].getsockname()[1]}"
        config = {
            "current-context": context,
            "contexts": [{"name": context, "context": {"cluster": "c", "user": "u"}}],
            "clusters": [{"name": "c", "cluster": {"server": server, "certificate-authority": "ca"} | cluster}],
            "users": [{"name": "u", "user": user}],
        }
        self.kubeconfig.write_text(json.dumps(config))

    def spawn(self, work):
        def finish(task):
            self.tasks.discard(task)
            if not task.cancelled() and task.exception():
                self.failures.append(task.exception())

        self.tasks.add(task := asyncio.create_task(work))
        task.add_done_callback(finish)

    def save(self, resource, item, event="MODIFIED"):
        metadata = item["metadata"]
        if "uid" not in metadata:
            metadata["uid"] = str(uuid.uuid4())
            event = "ADDED"
        metadata["resourceVersion"] = str(len(self.history) + 1)
        self.history.append((resource, {"type": event, "object": copy.deepcopy(item)}))
        self.objects[resource][metadata["name"]] = item
        return self.objects[resource].pop(metadata["name"]) if event == "DELETED" else item

    # -- the API

    async def serve(self, reader, writer):
        try:
            with contextlib.suppress(OSError, EOFError):
                while (head := await reader.readuntil(b"\r\n\r\n")) and not self.away:
                    try:
                        code, reply = 200, await self.handle(head, reader, writer)
                    except Refused as error:
                        code, reply = error.args[0], {"kind": "Status", "message": error.args[1]}
                    if reply is None:
                        writer.close()
                        return await writer.wait_closed()
                    data = reply if isinstance(reply, bytes) else json.dumps(reply).encode()
                    writer.write(
                        b"HTTP/1.1 %d -\r\nRetry-After: 0\r\nContent-Length: %d\r\n\r\n%s" % (code, len(data), data)
                    )
        finally:
            with contextlib.suppress(AttributeError):  # already closed
                writer.transport.abort()

    async def handle(self, head, reader, writer):
        method, url, _ = head.decode().split(" ", 2)
        size = re.search(rb"Content-Length: (\d+)", head)
        body = json.loads(await reader.readexactly(int(size[1]))) if size else {}
        self.requests.append(f"{method} {url}")
        if f"Bearer {self.token}\r".encode() not in head:
            raise Refused(401, "Unauthorized")
        if fault := next((one for one in self.faults if re.search(one[0], f"{method} {url}")), None):
            self.faults.remove(fault)
            if isinstance(fault[1], int):
                raise Refused(fault[1], "injected")
            await fault[1]()
        values = parse_qs(urlsplit(url).query)
        query = {name: value for name, [value, *_] in values.items()}
        resource, name, part, *_ = *re.sub(r".*?/v1/(namespaces/[^/]+/)?", "", urlsplit(url).path).split("/"), "", ""
        if resource in self.forbidden:
            raise Refused(403, f"{resource} is forbidden")
        if name and name not in self.objects[resource]:
            raise Refused(404, f'{resource} "{name}" not found')
        item = self.objects[resource].get(name)
        selected = [item] if item else [one for one in self.objects[resource].values() if matches(one, query)]
        if part == "exec":
            return await self.execute(item, query["container"], values["command"], head, reader, writer)
        if part == "log":
            return (self.folder / name / f"{query['container']}.log").read_bytes()
        if part == "eviction":
            reason = {"reason": "EvictionByEvictionAPI", "message": "Eviction API: evicting"}
            item["status"]["conditions"] = [{"type": "DisruptionTarget", "status": "True", **reason}]
        if method == "DELETE" or part == "eviction":
            return {"items": [self.delete(resource, one, body) for one in selected]}
        if method == "PATCH":
            check_schema(resource, merge(item, body))
            return self.save(resource, item)
        if method == "POST":
            return self.create(resource, body, "dryRun" in query)
        if "watch" in query:
            return await self.watch(resource, query, reader, writer)
        rest, version = self.pages[int(query["continue"])] if "continue" in query else (selected, len(self.history))
        self.pages.append((copy.deepcopy(rest[PAGE_SIZE:]), version))
        token = str(len(self.pages) - 1) if rest[PAGE_SIZE:] else ""
        return item or {"items": rest[:PAGE_SIZE], "metadata": {"resourceVersion": str(version), "continue": token}}

    def create(self, resource, item, dry):
        check_schema(resource, item)
        if resource == "selfsubjectaccessreviews":
            return {"status": {"allowed": item["spec"]["resourceAttributes"]["resource"] not in self.forbidden}}
        if item["metadata"]["name"] in self.objects[resource]:
            raise Refused(409, "already exists")
        if sum(len(base64.b64decode(text)) for text in item.get("binaryData", {}).values()) > 1 << 20:
            raise Refused(422, "Too long: may not be more than 1048576 bytes")
        if not dry:
            self.save(resource, item | {"status": item["spec"]} if resource == "resourcequotas" else item)
            for index in range(item["spec"]["completions"] if resource == "jobs" else 0):
                self.spawn(self.run_index(item, index))
        return item

    def delete(self, resource, item, options):
        grace = options.get("gracePeriodSeconds", item.get("spec", {}).get("terminationGracePeriodSeconds", 0))
        deadline = (datetime.now(UTC) + timedelta(seconds=grace)).isoformat()
        item["metadata"]["deletionTimestamp"] = min(deadline, is_deleted(item) or deadline)
        if options.get("propagationPolicy") == "Background":  # by default, a Job's pods stay
            for kind, others in self.objects.items():
                for other in list(others.values()):
                    if item["metadata"]["uid"] in str(other["metadata"].get("ownerReferences")):
                        self.delete(kind, other, {})
        return self.save(resource, item, "MODIFIED" if resource == "pods" else "DELETED")

    async def watch(self, resource, query, reader, writer):
        writer.write(b"HTTP/1.1 200 OK\r\nConnection: close\r\n\r\n")
        seen = int(query["resourceVersion"])
        end = datetime.now(UTC) + timedelta(seconds=int(query["timeoutSeconds"]))
        while not self.away and not reader.at_eof() and datetime.now(UTC) < end:
            if seen < self.compacted:
                writer.write(b'{"type": "ERROR", "object": {"code": 410, "message": "too old resource version"}}\n')
                return
            for kind, event in self.history[seen:]:
                if kind == resource and matches(event["object"], query):
                    writer.write(json.dumps(event).encode() + b"\n")
            seen = len(self.history)
            await asyncio.sleep(0.02)

    async def execute(self, pod, name, command, head, reader, writer):
        if not any(one["name"] == name and "running" in one["state"] for one in list_statuses(pod)):
            raise Refused(500, f'container not found ("{name}")')
        socket = wsproto.WSConnection(wsproto.ConnectionType.SERVER)
        socket.receive_data(head)
        list(socket.events())
        writer.write(socket.send(AcceptConnection("v5.channel.k8s.io")))

        async def receive():
            with contextlib.suppress(OSError):
                message = b""
                while data := await reader.read(1 << 20):
                    socket.receive_data(data)
                    for event in socket.events():
                        if (
                            isinstance(event, BytesMessage)
                            and (message := message + event.data)
                            and event.message_finished
                        ):
                            process.stdin.write(message[1:])
                            message = b""

        def send(event):
            if socket.state.name == "OPEN":
                writer.write(socket.send(event))

        async with self.launch(pod, name, command, stdin=PIPE, stdout=PIPE, stderr=PIPE) as process:
            self.spawn(receive())
            for channel, stream in ((b"\1", process.stdout), (b"\2", process.stderr)):
                while data := await stream.read(32 << 10):
                    send(BytesMessage(channel + data))
            process.stdin.close()
            status = (
                {"status": "Failure", "reason": "NonZeroExitCode"} if await process.wait() else {"status": "Success"}
            )
            send(BytesMessage(b"\3" + json.dumps(status).encode()))
            send(CloseConnection(1000))

    # -- controller, scheduler and kubelet

    async def run_index(self, job, index):
        owner = {"apiVersion": "batch/v1", "kind": "Job", **{key: job["metadata"][key] for key in ("name", "uid")}}
        pod = copy.deepcopy(job["spec"]["template"])
        name = f"{owner['name']}-{index}-{uuid.uuid4().hex[:5]}"
        if self.objects["resourcequotas"]:
            message = f'Error creating: pods "{name}" is forbidden: exceeded quota: none, requested: pods=1'
            self.save(
                "events",
                {"metadata": {"name": name}, "involvedObject": owner, "reason": "FailedCreate", "message": message},
            )
            await async_until(lambda: not self.objects["resourcequotas"])
        if is_deleted(job):
            return
        merge(pod["metadata"], {"name": name, "labels": {INDEX: str(index)}, "ownerReferences": [owner]})
        status = pod["status"] = {"phase": "Pending"}
        if self.node["spec"].get("unschedulable") or pod["spec"].get("nodeSelector"):
            reason = {"reason": "Unschedulable", "message": "0/1 nodes are available: 1 node(s) were unschedulable."}
            status["conditions"] = [{"type": "PodScheduled", "status": "False", **reason}]
        self.save("pods", pod)
        await async_until(
            lambda: is_deleted(pod) or not (self.node["spec"].get("unschedulable") or pod["spec"].get("nodeSelector"))
        )
        succeeded = not is_deleted(pod) and await self.run_pod(pod)
        status["phase"] = "Succeeded" if succeeded else "Failed"
        check_schema("pods", self.save("pods", pod))
        field = "completedIndexes" if succeeded else "failedIndexes"
        job["status"][field] = f"{job.setdefault('status', {}).get(field, '')},{index}".lstrip(",")
        if not succeeded and job["spec"].get("backoffLimitPerIndex") != 0:
            self.spawn(self.run_index(job, index))
        await async_until(lambda: is_deleted(pod))
        self.save("pods", pod, "DELETED")

    async def run_pod(self, pod):
        spec = pod["spec"]
        status = pod["status"]
        spec["nodeName"] = "node1"
        status["conditions"] = []
        volumes = {volume["name"]: volume for volume in spec["volumes"]}
        for mount in spec["containers"][0]["volumeMounts"]:
            (path := self.resolve(pod, mount["mountPath"])).mkdir(parents=True)
            if source := volumes[mount["name"]].get("configMap"):
                config = self.objects["configmaps"].get(source["name"], {})
                for name, text in config.get("binaryData", {}).items():
                    (path / name).write_bytes(base64.b64decode(text))
                for name, text in config.get("data", {}).items():
                    (path / name).write_text(text)
        for group, phase in (("initContainer", "Pending"), ("container", "Running")):
            states = [
                {
                    "name": one["name"],
                    "image": "",
                    "imageID": "",
                    "ready": True,
                    "restartCount": 0,
                    "state": {"waiting": {}},
                }
                for one in spec[f"{group}s"]
            ]
            status |= {f"{group}Statuses": states, "phase": phase}
            async with asyncio.TaskGroup() as tasks:
                for pair in zip(spec[f"{group}s"], states, strict=True):
                    tasks.create_task(self.run_container(pod, *pair))
            if any(one["state"]["terminated"]["exitCode"] for one in states):
                return False
        return True

    async def run_container(self, pod, container, status):
        name = container["name"]
        (message := self.resolve(pod, container.get("terminationMessagePath", "/message"))).touch()
        with self.resolve(pod, f"/{name}.log").open("wb") as log:
            async with self.launch(
                pod, name, container["command"], stdin=DEVNULL, stdout=log, stderr=STDOUT
            ) as process:
                status["state"] = {"running": {"startedAt": datetime.now(UTC).isoformat()}}
                self.save("pods", pod)
                await async_until(lambda: process.returncode is not None or is_deleted(pod))
                with contextlib.suppress(ProcessLookupError):
                    process.terminate()
                await async_until(
                    lambda: process.returncode is not None or datetime.now(UTC).isoformat() > is_deleted(pod)
                )
        leftovers.kill(self.resolve(pod, f"/{name}"))
        code = process.returncode if process.returncode >= 0 else 128 - process.returncode
        status["state"] = {"terminated": {"exitCode": code, "message": message.read_text()}}
        self.save("pods", pod)

    def resolve(self, pod, path):
        return self.folder / pod["metadata"]["name"] / path.lstrip("/")

    @contextlib.asynccontextmanager
    async def launch(self, pod, name, command, **streams):
        [container] = [one for one in pod["spec"]["initContainers"] + pod["spec"]["containers"] if one["name"] == name]
        marker = self.resolve(pod, f"/{name}")
        env = {
            "PATH": os.environ["PATH"],
            "CONTAINER": str(marker),
            "JOB_COMPLETION_INDEX": pod["metadata"]["labels"][INDEX],
        }
        env |= {one["name"]: one.get("value", pod["spec"]["nodeName"]) for one in container.get("env", ())}
        process = await asyncio.create_subprocess_exec(
            *command, cwd=self.resolve(pod, container["workingDir"]), env=env, **streams
        )
        try:
            yield process
        finally:
            if process.returncode is None:
                leftovers.kill(marker)
            await process.communicate()


def is_deleted(item):
    return item["metadata"].get("deletionTimestamp")


def list_statuses(pod):
    return pod["status"].get("initContainerStatuses", []) + pod["status"].get("containerStatuses", [])
