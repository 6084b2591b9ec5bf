"""The tables of a recording, and the resolutions at which it keeps values.

A slot is one step of time, in which a series has one value. Slots are numbered from the epoch. A segment (in the table
`spans`) is a period of uninterrupted recording. New values go to the journal. Each finished hour is then compacted into
pieces, which hold the values of one node. A tier is one resolution: older values survive only in the coarser tiers.
"""

from __future__ import annotations

from dataclasses import dataclass

# Never change the text of a released migration; append a new one. A backslash only wraps a long line.
MIGRATIONS = (
    """
    CREATE TABLE about (name TEXT PRIMARY KEY, value TEXT NOT NULL) WITHOUT ROWID;

    -- One row for each node that was ever recorded; `body` is its part of the inventory, as JSON.
    CREATE TABLE nodes (id INTEGER PRIMARY KEY, name TEXT NOT NULL UNIQUE, body TEXT NOT NULL, facts TEXT);

    -- A segment of uninterrupted recording; `until` advances with every write. \
Segments overlap if the clock was set back.
    -- `nodes` holds packed ids in the order of the journal's columns.
    CREATE TABLE spans (id INTEGER PRIMARY KEY, since REAL NOT NULL, until REAL NOT NULL, nodes BLOB NOT NULL);

    -- The newest values, one row per minute: for each slot, one byte per node and metric.
    CREATE TABLE journal (span INTEGER NOT NULL, start INTEGER NOT NULL, slots INTEGER NOT NULL, body BLOB NOT NULL,
        PRIMARY KEY (span, start)) WITHOUT ROWID;

    -- Completed hours and days of one node: for each metric, one byte per slot.
    CREATE TABLE pieces (id INTEGER PRIMARY KEY, tier INTEGER NOT NULL, node INTEGER NOT NULL, \
start INTEGER NOT NULL, span INTEGER NOT NULL,
        slots INTEGER NOT NULL, body BLOB NOT NULL);
    CREATE UNIQUE INDEX pieces_by_node ON pieces (tier, node, start, span);

    CREATE INDEX pieces_by_age ON pieces (tier, start);

    -- Events and state snapshots. `kind` is a RowKind; `node` is NULL for the controller.
    CREATE TABLE happened (id INTEGER PRIMARY KEY, time REAL NOT NULL, node INTEGER, kind INTEGER NOT NULL, \
span INTEGER NOT NULL, body TEXT NOT NULL);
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
"""Marks a segment that checks have recorded: the table `about` then has a row `checks:ID` for it.

The row's JSON has the `interval` of the checks, which is 0 if they are not regular.
"""

DAY = 86400


@dataclass(frozen=True, slots=True)
class StorageTier:
    """One resolution at which values are stored."""

    number: int
    """Its index in `TIERS`, and its value in the column `tier`."""
    step: int
    """The seconds from one value to the next."""
    window: int
    """The seconds that one piece covers."""
    days: float
    """For how many days its values are kept. 0 means as long as the setting `history.keep` says."""


FINE = StorageTier(number=0, step=10, window=3600, days=2.0)
MIDDLE = StorageTier(number=1, step=60, window=DAY, days=14.0)
COARSE = StorageTier(number=2, step=900, window=DAY, days=0.0)
TIERS = (FINE, MIDDLE, COARSE)

STEP = FINE.step
"""Seconds per slot in the journal."""
MIN_GAP = 90.0
"""Seconds without recording that always count as a gap. The newest minute is not written yet, and is none."""
GAP_MARGIN = MIN_GAP + STEP
"""Seconds before and after a period whose segments tell whether it begins or ends in a gap."""
MAX_CHECK_INTERVAL = 3600.0
"""Seconds. The time between rarer checks counts as not recorded."""


def get_longest_pause(interval: float) -> float:
    """Return the seconds after a check at which the next one counts as missed."""
    return max(MIN_GAP, 1.05 * interval + 25)  # a check may be a little late


def tier_for(step: float) -> StorageTier:
    """Return the coarsest tier with a value at least every `step` seconds, or the finest one if there is none."""
    for tier in reversed(TIERS):
        if tier.step <= step:
            return tier
    return FINE
