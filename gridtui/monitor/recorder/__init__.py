"""Compact recordings of metrics and events, in `history/` of the state directory.

`Recorder` writes while nodes are monitored, and `checks` after a check; `Recording` reads.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from ..._base.compat import install_aliases
from ..._base.lazy import export_lazily
from .codec import RECORDED
from .schema import STEP
from .writer import path_for

if TYPE_CHECKING:
    from .exporter import export_recording
    from .recorder import RecentHistory, Recorder, SampleSource
    from .recording import Recording, RecordingSlice, Series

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


export_lazily(
    __name__,
    exporter="export_recording",
    recorder="RecentHistory Recorder SampleSource",
    recording="Recording RecordingSlice Series",
)
install_aliases(__name__)
