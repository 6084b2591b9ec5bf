"""Compact recordings of metrics and events, in `history/` of the state directory.

`Recorder` writes while nodes are monitored; `Recording` reads.
"""

from __future__ import annotations

from ..._base.compat import install_aliases
from .codec import RECORDED
from .exporter import export_recording
from .recorder import RecentHistory, Recorder, SampleSource
from .recording import Recording, RecordingSlice, Series
from .schema import STEP
from .writer import path_for

__all__ = [
    "RECORDED",
    "STEP",
    "RecentHistory",
    "Recorder",
    "Recording",
    "RecordingSlice",
    "SampleSource",
    "Series",
    "export_recording",
    "path_for",
]


install_aliases(__name__)
