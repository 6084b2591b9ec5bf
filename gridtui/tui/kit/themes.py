"""Themes, and the palette that maps a role (the meaning of a text) and a surface (its background) to a style.

All colours are defined here. A palette is derived from theme variables, so Textual's own themes work too.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any

from rich.segment import Segment
from rich.style import Style
from textual.color import Color, ColorParseError
from textual.strip import Strip
from textual.theme import Theme

from .text import Span, width

if TYPE_CHECKING:
    from textual.app import App

THEMES = (
    Theme(
        name="gridtui-dark",
        primary="#7aa8e6",
        secondary="#5b7fb0",
        accent="#86cbc0",
        success="#85c795",
        warning="#e5b567",
        error="#f07a78",
        foreground="#ccd3dc",
        background="#11151b",
        surface="#171c24",
        panel="#202733",
        dark=True,
    ),
    Theme(
        name="gridtui-light",
        primary="#2b62ab",
        secondary="#5580b5",
        accent="#15756a",
        success="#2a7a3f",
        warning="#935b00",
        error="#bb2a2d",
        foreground="#252b33",
        background="#fbfbf9",
        surface="#f1f2f0",
        panel="#e4e7e8",
        dark=False,
    ),
    Theme(
        name="gridtui-contrast",
        primary="#66ccff",
        secondary="#ffffff",
        accent="#00ffff",
        success="#00ff66",
        warning="#ffd700",
        error="#ff8585",
        foreground="#ffffff",
        background="#000000",
        surface="#000000",
        panel="#222222",
        dark=True,
    ),
    # The Okabe-Ito hues: blue, yellow and vermilion are distinct in all common kinds of colour blindness.
    Theme(
        name="gridtui-safe",
        primary="#56b4e9",
        secondary="#0072b2",
        accent="#dd97bf",
        success="#56b4e9",
        warning="#f0e442",
        error="#f28d4f",
        foreground="#d6d9de",
        background="#12141a",
        surface="#181b22",
        panel="#232833",
        dark=True,
    ),
    Theme(
        name="gridtui-mono",
        primary="#d0d0d0",
        secondary="#a0a0a0",
        accent="#e0e0e0",
        success="#c0c0c0",
        warning="#e4e4e4",
        error="#ffffff",
        foreground="#c6c6c6",
        background="#121212",
        surface="#1a1a1a",
        panel="#2a2a2a",
        dark=True,
    ),
)
"""In the order in which the theme key cycles through them."""

DEFAULT = "gridtui-dark"

CYCLE = tuple(theme.name for theme in THEMES)
# Role: (theme variable, share of the background mixed in, bold)
_ROLES: Mapping[str, tuple[str, float, bool]] = {
    "text": ("foreground", 0.0, False),
    "strong": ("foreground", 0.0, True),
    "dim": ("foreground", 0.30, False),
    "faint": ("foreground", 0.45, False),
    "track": ("foreground", 0.80, False),
    "ok": ("success", 0.0, False),
    "warning": ("warning", 0.0, False),
    "critical": ("error", 0.0, True),
    "unknown": ("secondary", 0.0, False),
    "accent": ("accent", 0.0, False),
    "primary": ("primary", 0.0, False),
    "title": ("primary", 0.0, True),
    "header": ("foreground", 0.30, False),
    "header-sort": ("accent", 0.0, True),
    "bar": ("primary", 0.0, False),
    "spark": ("accent", 0.15, False),
    "second": ("accent", 0.0, False),
    "key": ("accent", 0.0, True),
    "banner": ("warning", 0.0, True),
    "match": ("accent", 0.0, False),
}
# Roles of scale steps and curves: (theme variable, second variable, share of the second, share of the background).
# `heat` is for states and `flow` for amounts. Both get brighter, so that their steps are distinct in greyscale.
_RAMPS: Mapping[str, tuple[str, str, float, float]] = {
    "heat0": ("success", "success", 0.0, 0.48),
    "heat3": ("success", "warning", 0.55, 0.08),
    "heat4": ("warning", "warning", 0.0, 0.0),
    "heat6": ("error", "error", 0.0, 0.0),
    "flow0": ("primary", "primary", 0.0, 0.48),
    "flow1": ("primary", "primary", 0.0, 0.40),
    "flow2": ("primary", "primary", 0.0, 0.32),
    "flow3": ("primary", "primary", 0.0, 0.24),
    "flow4": ("primary", "primary", 0.0, 0.14),
    "flow5": ("primary", "accent", 0.4, 0.0),
    "flow6": ("accent", "foreground", 0.4, 0.0),
    "violet": ("primary", "error", 0.45, 0.0),
    # Compared curves, each of which also has a letter.
    "curve0": ("primary", "primary", 0.0, 0.0),
    "curve1": ("warning", "warning", 0.0, 0.0),
    "curve2": ("primary", "error", 0.45, 0.0),
    "curve3": ("accent", "accent", 0.0, 0.0),
    "curve4": ("foreground", "foreground", 0.0, 0.0),
    "curve5": ("success", "foreground", 0.35, 0.0),
}
_GRAPHIC_ROLES = frozenset({"track", "spark", "second", "bar", *_RAMPS})
"""Roles of graphics, which need less contrast than text. The empty part of a bar (`track`) needs none."""
_THEME_CONTRAST = {"gridtui-contrast": (7.0, 4.5)}
_MIN_CONTRAST = (4.5, 3.0)
"""The minimum contrast of text and of graphics in any theme (WCAG 2.2: 1.4.3, 1.4.6 and 1.4.11)."""
TINT = 0.22
"""The share of a step's colour in its background."""
# Surface: (theme variable, opacity over the background)
_SURFACES: Mapping[str, tuple[str, float]] = {
    "base": ("background", 1.0),
    "raised": ("surface", 1.0),
    "cursor": ("primary", 0.24),
    "cursor-blurred": ("primary", 0.12),
    "group": ("panel", 0.75),
}
_ANSI = {
    "success": "green",
    "warning": "yellow",
    "error": "red",
    "primary": "blue",
    "accent": "cyan",
    "secondary": "magenta",
}


def initial_theme(name: str, no_colour: bool) -> str:
    """With NO_COLOR, default to the grey theme: desaturated colours would make critical nodes darker than healthy ones."""
    return "gridtui-mono" if no_colour and name == DEFAULT else name


class Palette:
    """The cached styles of one theme. Palettes compare equal by theme name."""

    def __init__(self, name: str, variables: Mapping[str, str], ansi: bool = False) -> None:
        self.name = name
        self._ansi = ansi
        self._variables = variables
        self._styles: dict[Span, Style] = {}

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Palette) and other.name == self.name

    def __hash__(self) -> int:
        return hash(self.name)

    def style(self, role: str, surface: str = "base") -> Style:
        """`role` is a key of `_ROLES` or `_RAMPS`, `surface` one of `_SURFACES` or `_RAMPS`."""
        style = self._styles.get((role, surface))
        if style is None:
            style = self._styles[role, surface] = self._make(role, surface)
        return style

    def _make(self, role: str, surface: str) -> Style:
        if role in _RAMPS:
            variable, over, share, mix = _RAMPS[role]
            bold = False
        else:
            variable, mix, bold = _ROLES[role]
            over = variable
            share = 0.0
        if self._ansi:
            # The 16 ANSI colours cannot be blended, so use dim and reverse.
            return Style(
                color=_ANSI.get(variable),
                bold=bold or None,
                dim=mix > 0.3 or None,
                reverse=(surface.startswith("cursor") != (role == "match")) or None,
            )
        background = self._colour("background", Color(0, 0, 0))
        back = self._background(surface, background)
        fore = self._colour(variable, Color(204, 204, 204))
        if share:
            fore = fore.blend(self._colour(over, fore), share)
        fore = fore.blend(back, mix)
        text, shape = _THEME_CONTRAST.get(self.name, _MIN_CONTRAST)
        if role in ("banner", "match"):
            fore, back = background, _ensure_contrast(fore, background, text)
        elif role != "track":
            fore = _ensure_contrast(fore, back, shape if role in _GRAPHIC_ROLES else text)
        return Style(color=fore.rich_color, bgcolor=back.rich_color, bold=bold or None)

    def _background(self, surface: str, background: Color) -> Color:
        if surface in _RAMPS:
            variable, other, part, mix = _RAMPS[surface]
            tint = self._colour(variable, background).blend(self._colour(other, background), part)
            return background.blend(tint, TINT * (1 - mix / 2))
        over, share = _SURFACES[surface]
        if surface.startswith("cursor") and background.brightness > 0.5:
            share /= 2  # on a light background, the full tint would hide coloured text
        return background.blend(self._colour(over, background), share)

    def _colour(self, variable: str, fallback: Color) -> Color:
        try:
            return Color.parse(self._variables.get(variable, ""))
        except ColorParseError:
            return fallback


def contrast(color: Color, other: Color) -> float:
    """The contrast ratio of two colours, 1 to 21 (WCAG 2.2)."""
    dark, bright = sorted((_luminance(color), _luminance(other)))
    return (bright + 0.05) / (dark + 0.05)


def _luminance(colour: Color) -> float:
    red, green, blue = (
        part / 12.92 if part <= 0.04045 else float(((part + 0.055) / 1.055) ** 2.4)
        for part in (colour.r / 255, colour.g / 255, colour.b / 255)
    )
    return 0.2126 * red + 0.7152 * green + 0.0722 * blue


def _ensure_contrast(fore: Color, back: Color, minimum: float) -> Color:
    """Blend a colour towards white or black until it has the minimum contrast."""
    pole = max((Color(255, 255, 255), Color(0, 0, 0)), key=lambda color: contrast(color, back))
    return next(
        (nearer for step in range(50) if contrast(nearer := fore.blend(pole, step / 50), back) >= minimum),
        pole,
    )


_palettes: dict[tuple[str, bool], Palette] = {}


def palette(app: App[Any]) -> Palette:
    """The palette of the current theme."""
    key = app.theme, app.native_ansi_color
    if key not in _palettes:
        _palettes[key] = Palette(app.theme, app.get_css_variables(), app.native_ansi_color)
    return _palettes[key]


def strip(parts: Iterable[Span], palette: Palette, cells: int, surface: str = "base") -> Strip:
    """Render styled text as a line of exactly `cells` cells. Truncated text ends in `…`."""
    segments = []
    have = 0
    for text, role in parts:
        segments.append(Segment(text, palette.style(role, surface)))
        have += width(text)
    if have < cells:
        segments.append(Segment(" " * (cells - have), palette.style("text", surface)))
        have = cells
    line = Strip(segments, have)
    if have == cells:
        return line
    if cells < 1 or not line.crop(cells).text.strip():
        return line.crop(0, cells)
    return Strip([*line.crop(0, cells - 1), Segment("…", palette.style("dim", surface))], cells)
