"""Recordings with a known content, and a watcher that answers from one without a connection."""

from __future__ import annotations

import asyncio
import json
import random
from contextlib import closing, nullcontext
from dataclasses import replace
from types import SimpleNamespace

from gridtui.events import MessageLogged, NodeRebooted, VerdictChanged
from gridtui.model import Layer, Reach, Reason, State, Verdict
from gridtui.monitor.health import CONTROLLER
from gridtui.monitor.recorder import codec
from gridtui.monitor.recorder.writer import SLOTS_PER_HOUR, RecordingWriter, WriteBatch
from gridtui.monitor.team.history import answer_history
from gridtui.monitor.team.protocol import Answer, Request, RequestRefused, WatcherError
from gridtui.nodes.team_history import TeamHistory
from gridtui.settings import HistorySettings

from ..recorder.recording import nodes


def build_verdict(name, since, is_down):
    if not is_down:
        return Verdict(name, State.OK, since)
    return Verdict(name, State.CRITICAL, since, Layer.TCP, (Reason("reach", State.CRITICAL, "refused", since),))


def build_blind_verdict(name, since):
    return replace(build_verdict(name, since, is_down=True), blamed=CONTROLLER)


def record(path, since, until, names, *, cpu=None, is_down=False, events=(), seed=None, snapshots=()):
    """Add a segment to a recording, and compact it. With a `seed`, its values and further events are random.

    `snapshots` are pairs of a time and a verdict.
    """
    rng = random.Random(seed)
    with closing(RecordingWriter(path, HistorySettings())) as writer:
        writer.begin(nodes(*names).values(), since)
        states = [(since, name, (build_verdict(name, since, is_down), Reach(since))) for name in names]
        states += [(time, verdict.node, (verdict, Reach(time, verdict.layer))) for time, verdict in snapshots]
        events = [*events, *(invent_events(rng, since, until, names) if seed is not None else ())]
        writer.add(WriteBatch(until=until, states=states, events=[(event, None) for event in events]))

        slot = int(since) // 10
        while slot < int(until) // 10:
            count = min(int(until) // 10 - slot, SLOTS_PER_HOUR - slot % SLOTS_PER_HOUR)
            batch = WriteBatch(until=until, start=slot)
            if seed is None:
                values = codec.encode([cpu if metric == "cpu" else codec.NAN for metric in codec.RECORDED])
                batch.slots = [values * len(names)] * count
            else:
                batch.slots = [rng.randbytes(codec.COUNT * len(names)) for _ in range(count)]
                batch.objects = [{names[0]: {"disk:/home": rng.randrange(200)}} for _ in range(count)]
            writer.add(batch)
            slot += count
        while writer.compact(until):
            pass
        writer.prune(until, steady=1e6)


def invent_events(rng, since, until, names):
    for name in names:
        before = build_verdict(name, since, is_down=False)
        for moment in sorted(rng.uniform(since, until) for _ in range(rng.choice([0, 2, 4]))):
            after = build_verdict(name, moment, is_down=before.state is State.OK)
            yield VerdictChanged(moment, name, before, after)
            before = after
        moment = rng.uniform(since, until)
        yield rng.choice([NodeRebooted(moment, name, True, moment - 30), MessageLogged(moment, name, "hung", True)])


class FakeLink:
    """Stands for a `WatcherLink`. The watcher's clock is `offset` seconds ahead."""

    name = "mon1"

    def __init__(self, path, offset=0.0):
        self.path = path
        self.offset = offset
        self.is_own = False
        self.is_down = False
        self.may_answer = asyncio.Event()
        self.may_answer.set()
        self.requests = []
        self.answers = []
        self.alter = lambda reply: reply

    async def ask(self, kind, fields, timeout, limit):
        self.requests.append(fields)
        await self.may_answer.wait()
        if self.is_down:
            raise WatcherError(self.name, "it does not answer in time")
        request = Request(kind, json.loads(json.dumps(fields, allow_nan=False)), self.offset, "ann")
        try:
            reply = self.alter(answer_history(lambda: self.path, request))
        except RequestRefused as refused:
            raise WatcherError(self.name, str(refused)) from None
        self.answers.append(reply)
        if not isinstance(reply.fields, dict):  # as `decode_answer` does
            raise WatcherError(self.name, "its reply is invalid or incomplete")
        return Answer(json.loads(json.dumps(reply.fields)), reply.payload, self.offset, is_own=self.is_own)


def connect(link, inventory_nodes, own_path=None):
    access = SimpleNamespace(nodes=inventory_nodes, hold_connections=nullcontext)
    return TeamHistory(link, access, lambda: own_path)


async def open_history(link, request, own_path=None):
    team = connect(link, nodes(*request.nodes), own_path)
    return team.open(await team.fetch(request), request)
