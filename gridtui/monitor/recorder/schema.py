"""The tables and resolution tiers of a recording. Never change the statements of a released migration; append a new one."""

from __future__ import annotations

from dataclasses import dataclass

MIGRATIONS = (
    """
    CREATE TABLE about (name TEXT PRIMARY KEY, value TEXT NOT NULL) WITHOUT ROWID;

    -- One row for each node that was ever recorded; `body` is its part of the inventory, as JSON.
    CREATE TABLE nodes (id INTEGER PRIMARY KEY, name TEXT NOT NULL UNIQUE, body TEXT NOT NULL, facts TEXT);

    -- A segment of uninterrupted recording; `until` advances with every write. Segments overlap if the clock was set back.
    -- `nodes` holds packed ids in the order of the journal's columns.
    CREATE TABLE spans (id INTEGER PRIMARY KEY, since REAL NOT NULL, until REAL NOT NULL, nodes BLOB NOT NULL);

    -- The newest values, one row per minute: for each slot, one byte per node and metric.
    CREATE TABLE journal (span INTEGER NOT NULL, start INTEGER NOT NULL, slots INTEGER NOT NULL, body BLOB NOT NULL,
        PRIMARY KEY (span, start)) WITHOUT ROWID;

    -- Completed hours and days of one node: for each metric, one byte per slot.
    CREATE TABLE pieces (id INTEGER PRIMARY KEY, tier INTEGER NOT NULL, node INTEGER NOT NULL, start INTEGER NOT NULL, span INTEGER NOT NULL,
        slots INTEGER NOT NULL, body BLOB NOT NULL);
    CREATE UNIQUE INDEX pieces_by_node ON pieces (tier, node, start, span);

    CREATE INDEX pieces_by_age ON pieces (tier, start);

    -- Events and state snapshots. `kind` is a RowKind; `node` is NULL for the controller.
    CREATE TABLE happened (id INTEGER PRIMARY KEY, time REAL NOT NULL, node INTEGER, kind INTEGER NOT NULL, span INTEGER NOT NULL, body TEXT NOT NULL);
    CREATE INDEX happened_by_time ON happened (time);
    CREATE INDEX happened_by_node ON happened (node, time);
    """,
    """
    -- A JSON list that names the columns after those of the metrics: single file systems and GPUs, and peaks.
    ALTER TABLE pieces ADD COLUMN names TEXT;

    -- Deflated JSON: for each node id and name of such a series, one byte per slot in hexadecimal.
    ALTER TABLE journal ADD COLUMN objects BLOB;
    """,
)
TABLES = ("about", "nodes", "spans", "journal", "pieces", "happened")
CHECKS = "checks:"
"""With a span's id, the name of the row in `about` that marks a segment of checks. Its JSON has their `interval`, or 0."""

DAY = 86400


@dataclass(frozen=True, slots=True)
class StorageTier:
    """Values `step` seconds apart, in blocks of `window` seconds, stored for `days` (0: `history.keep`)."""

    number: int
    step: int
    window: int
    days: float


FINE = StorageTier(0, 10, 3600, 2.0)
MIDDLE = StorageTier(1, 60, DAY, 14.0)
COARSE = StorageTier(2, 900, DAY, 0.0)
TIERS = (FINE, MIDDLE, COARSE)

STEP = FINE.step
"""Seconds per slot."""
MIN_GAP = 90.0
"""Seconds; longer than the flush interval, because the newest minute is not written yet."""
MAX_CHECK_INTERVAL = 3600.0
"""Seconds. The time between rarer checks counts as not recorded."""


def get_longest_pause(interval: float) -> float:
    """Return the seconds after a check at which the next one counts as missed."""
    return max(MIN_GAP, 1.05 * interval + 25)


def tier_for(step: float) -> StorageTier:
    """Return the coarsest tier with a value at least every `step` seconds."""
    return next((tier for tier in reversed(TIERS) if tier.step <= step), FINE)
