"""The tables of `queue.db`, and the stored form of a specification.

Never change a released migration, not even its comments; add a new one.

`element` is the array index, or -1 for a single job. States are `StoredState` values. `wish` is a pending request:
"cancel", "interrupt", "hold" or "release". The tables without a submission's number have the names of nodes and engines
as `Scope.qualify` returns them. `transaction.py` maintains the counts by state, per submission and in `total`.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Sequence
from dataclasses import fields
from types import MappingProxyType
from typing import Any

from ..model import Hours, Idle, Input, JobId, Mount, Needs, Placement, Sandbox, SandboxLevel, Spec, Verification

FIRST = """
CREATE TABLE queue (
  id TEXT NOT NULL,
  changes INTEGER NOT NULL DEFAULT 0,
  -- the last change that forgot submissions
  forgot INTEGER NOT NULL DEFAULT 0,
  -- seconds of the longest attempt that has ended
  longest REAL NOT NULL DEFAULT 0
);
CREATE TABLE submission (
  -- AUTOINCREMENT: a number that was forgotten is never given again, for it is part of attempts' keys
  number INTEGER PRIMARY KEY AUTOINCREMENT,
  name TEXT NOT NULL,
  user TEXT NOT NULL,
  priority INTEGER NOT NULL,
  submitted REAL NOT NULL,
  cpus REAL NOT NULL,
  labels TEXT NOT NULL,
  retries INTEGER NOT NULL,
  is_array INTEGER NOT NULL,
  awaited INTEGER NOT NULL DEFAULT 0,
  queued INTEGER NOT NULL DEFAULT 0,
  held INTEGER NOT NULL DEFAULT 0,
  starting INTEGER NOT NULL DEFAULT 0,
  running INTEGER NOT NULL DEFAULT 0,
  frozen INTEGER NOT NULL DEFAULT 0,
  succeeded INTEGER NOT NULL DEFAULT 0,
  failed INTEGER NOT NULL DEFAULT 0,
  cancelled INTEGER NOT NULL DEFAULT 0,
  lost INTEGER NOT NULL DEFAULT 0,
  stage TEXT NOT NULL,
  started REAL,
  ended REAL,
  changed INTEGER NOT NULL DEFAULT 0
);
CREATE INDEX submission_stage ON submission (stage, number);
CREATE INDEX submission_ended ON submission (ended, number) WHERE stage = 'ended';
CREATE INDEX submission_ready ON submission (number) WHERE queued > 0 AND awaited = 0;
CREATE INDEX submission_changed ON submission (changed);
CREATE TABLE total (
  what TEXT PRIMARY KEY,
  jobs INTEGER NOT NULL DEFAULT 0
) WITHOUT ROWID;
CREATE TABLE spec (
  number INTEGER PRIMARY KEY REFERENCES submission ON DELETE CASCADE,
  body TEXT NOT NULL
);
CREATE TABLE awaited (
  number INTEGER NOT NULL REFERENCES submission ON DELETE CASCADE,
  target INTEGER NOT NULL,
  element INTEGER,
  how TEXT NOT NULL,
  met INTEGER
);
CREATE INDEX awaited_number ON awaited (number);
CREATE INDEX awaited_target ON awaited (target) WHERE met IS NULL;
CREATE TABLE job (
  number INTEGER NOT NULL REFERENCES submission ON DELETE CASCADE,
  element INTEGER NOT NULL,
  state TEXT NOT NULL,
  item BLOB,
  attempt INTEGER NOT NULL DEFAULT 0,
  node TEXT NOT NULL DEFAULT '',
  exit INTEGER,
  why TEXT NOT NULL DEFAULT '',
  started REAL,
  ended REAL,
  not_before REAL NOT NULL DEFAULT 0,
  failures INTEGER NOT NULL DEFAULT 0,
  losses INTEGER NOT NULL DEFAULT 0,
  wish TEXT NOT NULL DEFAULT '',
  PRIMARY KEY (number, element)
) WITHOUT ROWID;
CREATE INDEX job_state ON job (number, state, element);
CREATE TABLE attempt (
  number INTEGER NOT NULL REFERENCES submission ON DELETE CASCADE,
  element INTEGER NOT NULL,
  attempt INTEGER NOT NULL,
  node TEXT NOT NULL,
  -- that it holds: 0 while it waits in an engine's own queue
  cpus REAL NOT NULL,
  level INTEGER NOT NULL,
  gpus TEXT NOT NULL DEFAULT '',
  placed REAL NOT NULL,
  started REAL,
  ended REAL,
  exit INTEGER,
  cause TEXT,
  why TEXT NOT NULL DEFAULT '',
  cpu REAL,
  memory INTEGER,
  fetched TEXT NOT NULL DEFAULT '',
  -- it failed, or was refused, on this node
  bad INTEGER NOT NULL DEFAULT 0,
  PRIMARY KEY (number, element, attempt)
) WITHOUT ROWID;
CREATE INDEX attempt_ended ON attempt (ended, started, placed, cpus) WHERE ended IS NOT NULL;
CREATE INDEX attempt_bad ON attempt (number, element, node) WHERE bad = 1;
CREATE TABLE node (
  name TEXT PRIMARY KEY,
  drained INTEGER NOT NULL DEFAULT 0,
  drained_why TEXT NOT NULL DEFAULT '',
  why TEXT NOT NULL DEFAULT '',
  quarantined REAL NOT NULL DEFAULT 0,
  failures INTEGER NOT NULL DEFAULT 0,
  broken INTEGER NOT NULL DEFAULT 0,
  quarantines INTEGER NOT NULL DEFAULT 0,
  -- the submissions whose failures count in `failures`, as JSON
  suspects TEXT NOT NULL DEFAULT '[]'
) WITHOUT ROWID;
INSERT INTO queue (id) VALUES (lower(hex(randomblob(4))));
"""

SECOND = """
-- why jobs of it that could start do not, as the dispatcher told last
ALTER TABLE submission ADD COLUMN waits TEXT NOT NULL DEFAULT '';
CREATE INDEX submission_waits ON submission (number) WHERE waits <> '';
"""

THIRD = """
-- files of it that are still on its node: [names, how many, bytes] as JSON
ALTER TABLE attempt ADD COLUMN kept TEXT NOT NULL DEFAULT '';
-- its node went away with it, and may come back with its result
ALTER TABLE attempt ADD COLUMN lost INTEGER NOT NULL DEFAULT 0;
-- which element of an array brought a file, where all of them write to one folder
CREATE TABLE output (
  number INTEGER NOT NULL REFERENCES submission ON DELETE CASCADE,
  name BLOB NOT NULL,
  element INTEGER NOT NULL,
  PRIMARY KEY (number, name)
) WITHOUT ROWID;
"""

FOURTH = """
-- empty for attempts of earlier versions, until a dispatcher has found their engine
ALTER TABLE attempt ADD COLUMN engine TEXT NOT NULL DEFAULT '';
ALTER TABLE attempt ADD COLUMN engine_id TEXT NOT NULL DEFAULT '';
ALTER TABLE attempt ADD COLUMN self_placed INTEGER NOT NULL DEFAULT 0;
-- a JSON list
ALTER TABLE attempt ADD COLUMN earlier_nodes TEXT NOT NULL DEFAULT '[]';
ALTER TABLE submission ADD COLUMN engine_queued INTEGER NOT NULL DEFAULT 0;
ALTER TABLE submission ADD COLUMN engine_held INTEGER NOT NULL DEFAULT 0;
CREATE INDEX submission_active ON submission (number) WHERE stage = 'running' OR engine_queued + engine_held > 0;
-- A process of an earlier version may still have the file open. It would run these jobs with its own engine.
CREATE TRIGGER attempt_engine BEFORE INSERT ON attempt WHEN NEW.engine = '' AND (
  SELECT json_extract(replace(replace(body, 'Infinity', '0'), 'NaN', '0'), '$.engine') \
FROM spec WHERE number = NEW.number
) NOT IN ('', 'ssh') BEGIN
  SELECT RAISE(ABORT, 'gridtui was upgraded; restart this process');
END;
-- self-placing engines that may have attempts to remove
CREATE TABLE engine_use (
  engine TEXT PRIMARY KEY,
  last REAL NOT NULL
) WITHOUT ROWID;
-- engines that the running dispatcher cannot use
CREATE TABLE outage (
  engine TEXT PRIMARY KEY,
  why TEXT NOT NULL
) WITHOUT ROWID;
-- drains and undrains that have not reached the engines yet
CREATE TABLE drain_request (
  node TEXT PRIMARY KEY,
  drained INTEGER NOT NULL,
  why TEXT NOT NULL
) WITHOUT ROWID;
-- nodes that this queue has drained in an engine
CREATE TABLE engine_drain (
  engine TEXT NOT NULL,
  node TEXT NOT NULL,
  -- the engine shows gridtui's reason
  marked INTEGER NOT NULL,
  PRIMARY KEY (engine, node)
) WITHOUT ROWID;
"""

FIFTH = """
-- for verified jobs: the node's owner, the digest that all equal results share, and a ResultVerdict
ALTER TABLE attempt ADD COLUMN owner TEXT NOT NULL DEFAULT '';
ALTER TABLE attempt ADD COLUMN result TEXT NOT NULL DEFAULT '';
ALTER TABLE attempt ADD COLUMN verdict TEXT NOT NULL DEFAULT '';
CREATE INDEX attempt_vote ON attempt (number, element) WHERE verdict = 'pending';
CREATE TABLE reliability (
  node TEXT PRIMARY KEY,
  -- consecutive confirmed results
  series INTEGER NOT NULL DEFAULT 0,
  wrong INTEGER NOT NULL DEFAULT 0,
  last_wrong TEXT NOT NULL DEFAULT '',
  unchecked INTEGER NOT NULL DEFAULT 0
) WITHOUT ROWID;
-- what the audit log still lacks: 2 start and end, 1 the end
ALTER TABLE attempt ADD COLUMN unaudited INTEGER NOT NULL DEFAULT 0;
CREATE INDEX attempt_unaudited ON attempt (number, element) WHERE unaudited > 0;
-- A process of an earlier version would accept the first result of a verified job.
CREATE TRIGGER attempt_verify BEFORE INSERT ON attempt WHEN NEW.unaudited = 0 AND (
  SELECT instr(body, '"verify":{"quorum"') FROM spec WHERE number = NEW.number
) BEGIN
  SELECT RAISE(ABORT, 'gridtui was upgraded; restart this process');
END;
"""

SIXTH = """
-- the limits that its node enforces: [names, why not all] as JSON; empty if unknown
ALTER TABLE attempt ADD COLUMN limits TEXT NOT NULL DEFAULT '';
"""

SEVENTH = """
-- of a job on several nodes: [node, level, GPUs] of each rank after the first, as JSON; \
and the node whose rank ended it
ALTER TABLE attempt ADD COLUMN peers TEXT NOT NULL DEFAULT '';
ALTER TABLE attempt ADD COLUMN culprit TEXT NOT NULL DEFAULT '';
-- nodes refuse a controller with a lower epoch than they have seen
ALTER TABLE queue ADD COLUMN epoch INTEGER NOT NULL DEFAULT 0;
ALTER TABLE queue ADD COLUMN controller TEXT NOT NULL DEFAULT '';
-- who has taken the queue from this machine
ALTER TABLE queue ADD COLUMN adopter TEXT NOT NULL DEFAULT '';
"""

EIGHTH = """
-- a HandoverMode, and why ready jobs are not in a backlog although it is set
ALTER TABLE submission ADD COLUMN handover TEXT NOT NULL DEFAULT '';
ALTER TABLE submission ADD COLUMN unsent TEXT NOT NULL DEFAULT '';
CREATE INDEX submission_handover ON submission (number) WHERE handover <> '' AND stage <> 'ended';
UPDATE submission SET handover = 'explicit' WHERE engine_queued > 0 AND number IN (
  SELECT number FROM job JOIN attempt USING (number, element, attempt) WHERE state = 'engine_queued' AND NOT self_placed
);
-- its node has put the next attempt into its backlog
ALTER TABLE attempt ADD COLUMN continued INTEGER NOT NULL DEFAULT 0;
-- for copies of the queue: the node to which it is about to move from its backlog
ALTER TABLE attempt ADD COLUMN destination TEXT NOT NULL DEFAULT '';
"""

NINTH = """
-- see inventories.py. The first row has the id of the queue, and the jobs of earlier versions
CREATE TABLE inventory (
  id TEXT PRIMARY KEY,
  -- its files, and the machines and logins of its nodes, as JSON; empty while they are unknown
  body TEXT NOT NULL DEFAULT '',
  -- the same for the nodes as its last dispatcher knew them; see renames.py
  dispatched TEXT NOT NULL DEFAULT '',
  -- as in the table queue, where these are no longer used
  epoch INTEGER NOT NULL DEFAULT 0,
  controller TEXT NOT NULL DEFAULT '',
  adopter TEXT NOT NULL DEFAULT ''
);
INSERT INTO inventory (id, epoch, controller, adopter) SELECT id, epoch, controller, adopter FROM queue;
ALTER TABLE submission ADD COLUMN inventory TEXT NOT NULL DEFAULT '';
UPDATE submission SET inventory = (SELECT id FROM queue);
CREATE INDEX submission_inventory ON submission (inventory, number) WHERE stage <> 'ended';
-- the last submission of an earlier version
ALTER TABLE queue ADD COLUMN last_unbound INTEGER NOT NULL DEFAULT 0;
UPDATE queue SET last_unbound = (SELECT coalesce(max(number), 0) FROM submission);
-- see earlier.py: `Evidence` as JSON, and the inventory that takes care of a submission in a mixed queue
ALTER TABLE queue ADD COLUMN evidence TEXT NOT NULL DEFAULT '';
ALTER TABLE submission ADD COLUMN claimed_by TEXT NOT NULL DEFAULT '';
-- A process of an earlier version may still have the file open, and would treat the jobs of all inventories as its own.
-- It reads this column before it becomes the dispatcher.
ALTER TABLE queue RENAME COLUMN adopter TO former_adopter;
-- placed by a version that knows inventories
ALTER TABLE attempt ADD COLUMN bound INTEGER NOT NULL DEFAULT 0;
CREATE TRIGGER attempt_bound BEFORE INSERT ON attempt WHEN NOT NEW.bound \
AND NEW.number > (SELECT last_unbound FROM queue) BEGIN
  SELECT RAISE(ABORT, 'gridtui was upgraded; restart this process');
END;
CREATE TRIGGER submission_bound BEFORE INSERT ON submission WHEN NEW.inventory = '' BEGIN
  SELECT RAISE(ABORT, 'gridtui was upgraded; restart this process');
END;
-- the process with which a drain ends (lease.identify_process); empty for a person's drain
ALTER TABLE node ADD COLUMN drained_by TEXT NOT NULL DEFAULT '';
UPDATE node SET drained_by = 'unknown' WHERE drained AND drained_why = 'reboot pending';
"""

# Earlier versions have these three facts only in the wording of a reason, of which this is a frozen copy.
TENTH = """
-- its node could not stop some of its processes
ALTER TABLE attempt ADD COLUMN has_survivors INTEGER NOT NULL DEFAULT 0;
UPDATE attempt SET has_survivors = 1 WHERE instr(why, 'could not stop processes');
-- it was given up with its silent node. As long as it is `lost`, it may still run there
ALTER TABLE attempt ADD COLUMN is_abandoned INTEGER NOT NULL DEFAULT 0;
UPDATE attempt SET is_abandoned = 1 WHERE why GLOB 'no contact with * for too long*';
-- its node has not confirmed yet that it is in the backlog
ALTER TABLE attempt ADD COLUMN is_sending INTEGER NOT NULL DEFAULT 0;
UPDATE attempt SET is_sending = 1 WHERE (number, element, attempt) IN (
  SELECT number, element, attempt FROM job WHERE state = 'engine_queued' AND why = 'being sent to the node'
);
-- A dispatcher of an earlier version may still have the file open. A cancel must not overlook what it leaves running.
CREATE TRIGGER attempt_survivors AFTER UPDATE OF why ON attempt WHEN instr(NEW.why, 'could not stop processes') BEGIN
  UPDATE attempt SET has_survivors = 1 WHERE number = NEW.number AND element = NEW.element AND attempt = NEW.attempt;
END;
CREATE TRIGGER attempt_abandoned AFTER UPDATE OF why ON attempt
WHEN NEW.why GLOB 'no contact with * for too long*' BEGIN
  UPDATE attempt SET is_abandoned = 1 WHERE number = NEW.number AND element = NEW.element AND attempt = NEW.attempt;
END;
"""

ELEVENTH = """
-- see versions.py
CREATE TABLE version (
  number INTEGER NOT NULL REFERENCES submission ON DELETE CASCADE,
  version INTEGER NOT NULL,
  taken REAL NOT NULL,
  snapshot TEXT NOT NULL,
  git_commit TEXT NOT NULL,
  is_dirty INTEGER NOT NULL,
  PRIMARY KEY (number, version)
) WITHOUT ROWID;
ALTER TABLE job ADD COLUMN version INTEGER NOT NULL DEFAULT 1;
ALTER TABLE attempt ADD COLUMN version INTEGER NOT NULL DEFAULT 1;
-- A dispatcher of an earlier version may still have the file open; it writes `bound = 1`. It would run an updated job
-- with the old files, would not keep a shell, and would give a job no streamed input.
CREATE TRIGGER attempt_version BEFORE INSERT ON attempt WHEN NEW.bound < 2 AND EXISTS (
  SELECT 1 FROM spec JOIN job USING (number)
  WHERE number = NEW.number AND element = NEW.element
    AND (version > 1 OR instr(body, '"_stdin":"/') OR body GLOB '*"_keep":[1-9]*')
) BEGIN
  SELECT RAISE(ABORT, 'gridtui was upgraded; restart this process');
END;
"""

MIGRATIONS = (FIRST, SECOND, THIRD, FOURTH, FIFTH, SIXTH, SEVENTH, EIGHTH, NINTH, TENTH, ELEVENTH)


_MAPPINGS = ("labels", "env", "licences", "engine_options")
_NESTED = ("needs", "sandbox", "inputs", "idle", "verify")
"""The fields of `Spec` that hold dataclasses."""
_PLAIN = tuple(field.name for field in fields(Spec) if field.name not in _MAPPINGS + _NESTED)
"""The fields that JSON can store as they are."""
_TUPLES = ("outputs", "grid", "checkpoints", "data", "secrets", "secret_files")
"""Those of the plain fields that JSON returns as lists."""


def encode_spec(spec: Spec) -> str:
    """Encode a specification as ASCII JSON, which preserves the surrogates of file names that are not UTF-8."""
    document: dict[str, Any] = {name: getattr(spec, name) for name in _PLAIN}
    for name in _MAPPINGS:
        document[name] = dict(getattr(spec, name))
    document["needs"] = _shallow_dict(spec.needs)
    document["sandbox"] = _shallow_dict(spec.sandbox)
    document["sandbox"]["mounts"] = [_shallow_dict(mount) for mount in spec.sandbox.mounts]
    document["inputs"] = [_shallow_dict(job_input) for job_input in spec.inputs]
    document["idle"] = _encode_idle(spec.idle) if spec.idle else None
    if spec.verify:  # the key is missing for a job that is not verified
        document["verify"] = _shallow_dict(spec.verify)

    # A process of an earlier version of gridtui may still read the queue. It rejects the keys `weakest`, `gpu_share`
    # and `gpu_id`, so they are stored only if they are used.
    if not spec.sandbox.weakest:
        del document["sandbox"]["weakest"]
    if not (spec.needs.gpu_share or spec.needs.gpu_id):
        del document["needs"]["gpu_share"]
        del document["needs"]["gpu_id"]
    return json.dumps(document, separators=(",", ":"))


def _shallow_dict(value: Any) -> dict[str, Any]:
    """Return a dataclass's fields by name, without copying their values.

    The deep copy of `dataclasses.asdict` would take longer than all the rest of submitting a job.
    """
    return {item.name: getattr(value, item.name) for item in fields(value)}


def _encode_idle(idle: Idle) -> dict[str, Any]:
    document = _shallow_dict(idle)
    document["hours"] = _shallow_dict(idle.hours) if idle.hours else None
    return document


def decode_spec(text: str) -> Spec:
    """Decode a specification. Fields from newer versions are ignored, and missing ones get their defaults."""
    document = json.loads(text)
    values = {name: document[name] for name in _PLAIN if name in document}
    for name in _TUPLES:
        values[name] = tuple(values.get(name, ()))
    for name in _MAPPINGS:
        values[name] = MappingProxyType(document.get(name, {}))

    return Spec(
        **values,
        sandbox=_decode_sandbox(document["sandbox"]),
        idle=_decode_idle(document["idle"]),
        needs=Needs(**document["needs"]),
        inputs=tuple(Input(**entry) for entry in document["inputs"]),
        verify=Verification(**document["verify"]) if "verify" in document else None,
    )


def _decode_sandbox(document: dict[str, Any]) -> Sandbox:
    values = dict(document)
    values["least"] = SandboxLevel(document["least"])
    values["most"] = SandboxLevel(document["most"])
    values["mounts"] = tuple(Mount(**mount) for mount in document["mounts"])
    return Sandbox(**values)


def _decode_idle(document: dict[str, Any] | None) -> Idle | None:
    if document is None:
        return None
    values = dict(document)
    values["hours"] = Hours(**document["hours"]) if document["hours"] else None
    return Idle(**values)


def encode_peers(peers: Sequence[Placement]) -> str:
    """Return the stored form of the further nodes of a job that runs on several, or "" if there are none."""
    if not peers:
        return ""
    return json.dumps([[peer.node, peer.level, peer.gpus] for peer in peers])


def decode_peers(id: JobId, text: str) -> tuple[Placement, ...]:
    """Reverse `encode_peers`."""
    entries = json.loads(text or "[]")
    return tuple(Placement(id, node, SandboxLevel(level), tuple(gpus)) for node, level, gpus in entries)


def name_peers(text: str | None) -> tuple[str, ...]:
    """Return only the node names from a result of `encode_peers`."""
    if not text:
        return ()
    return tuple(node for node, *_ in json.loads(text))


def collect_nodes(rows: Iterable[tuple[Any, ...]]) -> set[str]:
    """Return all node names in rows that have the columns `node` and `peers` of attempts."""
    names = set()
    for node, peers in rows:
        names.add(node)
        names.update(name_peers(peers))
    return names


def to_utf8(text: str) -> str:
    """Replace surrogates, which SQLite cannot store. For columns that are only shown or searched."""
    return text.encode("utf-8", "replace").decode()


def attempt_column(name: str) -> str:
    """Return a subquery that reads the column `name` of a job's current attempt, for a statement on the table `job`."""
    return f"""(
        SELECT a.{name}
        FROM attempt a
        WHERE a.number = job.number AND a.element = job.element AND a.attempt = job.attempt
    )"""
