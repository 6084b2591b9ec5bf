"""Themes, and the palette that maps a role (the meaning of a text) and a surface (its background) to a style.

All colours are defined here. A palette is derived from theme variables, so Textual's own themes work too.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from functools import lru_cache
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
CLICKED_KEY = "key"
"""The entry of a style's `meta` that has the key of a button, as the user sees it."""

CYCLE = tuple(theme.name for theme in THEMES)
_PREFIX = "gridtui-"
SHORT_NAMES = tuple(name.removeprefix(_PREFIX) for name in CYCLE)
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
    "key": ("accent", 0.0, True),
    "emphasis": ("accent", 0.0, True),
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
    # Curves that share a plot. These variables apply only to ANSI colours; otherwise `_CURVE_COLOURS` does.
    "curve0": ("primary", "primary", 0.0, 0.0),
    "curve1": ("success", "success", 0.0, 0.0),
    "curve2": ("secondary", "secondary", 0.0, 0.0),
    "curve3": ("accent", "accent", 0.0, 0.0),
    "curve4": ("foreground", "foreground", 0.0, 0.0),
    "curve5": ("foreground", "foreground", 0.0, 0.45),
}
CURVE_ROLES = ("curve0", "curve1", "curve2", "curve3", "curve4", "curve5")
"""The roles of curves that share a plot. Use them in this order: the first ones differ most."""
_CURVE_COLOURS = {
    "gridtui-dark": ("#5c9dff", "#8be08b", "#ff9ee8", "#3fdcec", "#e6e9ee", "#a866ff"),
    "gridtui-light": ("#1d5fe0", "#2f8f1f", "#a3117f", "#0096a6", "#252b33", "#a070e8"),
    "gridtui-contrast": ("#4d9bff", "#66ff66", "#ffb0e6", "#00ffff", "#ffffff", "#b070ff"),
    "gridtui-safe": ("#4a90ff", "#f2f2f2", "#009e73", "#7fd8ff", "#dd97bf", "#8f6bb8"),
    "gridtui-mono": ("#808080", "#ffffff", "#bcbcbc", "#9c9c9c", "#dedede", "#6c6c6c"),
}
"""The colours of `CURVE_ROLES`. None is red or yellow, which mean a problem.

A theme's own colours are too few and too similar for thin lines. Textual's themes get those of our dark or light one.
"""
_GRAPHIC_ROLES = frozenset({"track", "spark", "bar", *_RAMPS})
"""Roles of graphics, which need less contrast than text. The empty part of a bar (`track`) needs none."""
_THEME_CONTRAST = {"gridtui-contrast": (7.0, 4.5)}
"""The themes that need more contrast than `_MIN_CONTRAST`."""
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


def expand_name(name: str) -> str:
    """Return the full name of a theme. Our own themes may be named without their prefix, as in `light`."""
    full_name = _PREFIX + name
    return full_name if full_name in CYCLE else name


def initial_theme(name: str, no_colour: bool) -> str:
    """Return the theme to start with. With NO_COLOR, the grey theme replaces the default one.

    The default theme without its colours would make critical nodes darker than healthy ones.
    """
    name = expand_name(name)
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
        """Return the style of a text with this role on this surface.

        `role` is a key of `_ROLES` or `_RAMPS`, and `surface` is one of `_SURFACES` or `_RAMPS`.
        """
        style = self._styles.get((role, surface))
        if style is None:
            style = self._make(role, surface)
            self._styles[role, surface] = style
        return style

    def _make(self, role: str, surface: str) -> Style:
        """Compute a style: mix its colour from the theme's variables, and make sure that it can be read."""
        if role in _RAMPS:
            variable, second_variable, second_share, background_share = _RAMPS[role]
            bold = False
        else:
            variable, background_share, bold = _ROLES[role]
            second_variable = variable
            second_share = 0.0

        if self._ansi:
            # The 16 ANSI colours cannot be blended, so use dim and reverse. None leaves an attribute unset.
            is_dim = background_share > 0.3  # the role "faint" is, but "dim" is not
            is_reversed = surface.startswith("cursor")
            if role == "match":  # a search match is the opposite of its line, so it also stands out under the cursor
                is_reversed = not is_reversed
            return Style(color=_ANSI.get(variable), bold=bold or None, dim=is_dim or None, reverse=is_reversed or None)

        # `fore` will be the colour of the text, and `back` the colour behind it.
        theme_background = self._colour("background", fallback=Color(0, 0, 0))
        back = self._background(surface, theme_background)
        fore = self._colour(variable, fallback=Color(204, 204, 204))
        if second_share:
            fore = fore.blend(self._colour(second_variable, fallback=fore), second_share)
        fore = fore.blend(back, background_share)
        if role in CURVE_ROLES:
            fore = self._choose_curve_colour(role, theme_background)

        text_contrast, graphic_contrast = _THEME_CONTRAST.get(self.name, _MIN_CONTRAST)
        if role in ("banner", "match"):  # these are inverted: their colour is the background of the text
            back = _ensure_contrast(fore, theme_background, text_contrast)
            fore = theme_background
        elif role != "track":  # the empty part of a bar needs no contrast
            minimum = graphic_contrast if role in _GRAPHIC_ROLES else text_contrast
            fore = _ensure_contrast(fore, back, minimum)
        return Style(color=fore.rich_color, bgcolor=back.rich_color, bold=bold or None)

    def _choose_curve_colour(self, role: str, background: Color) -> Color:
        similar_theme = "gridtui-light" if background.brightness > 0.5 else "gridtui-dark"
        colours = _CURVE_COLOURS.get(self.name, _CURVE_COLOURS[similar_theme])
        return Color.parse(colours[CURVE_ROLES.index(role)])

    def _background(self, surface: str, background: Color) -> Color:
        """Return the colour of a surface, which is laid over the theme's `background`."""
        if surface in _RAMPS:  # a weak tint of a step of a scale; the dimmer the step, the weaker the tint
            variable, second_variable, second_share, background_share = _RAMPS[surface]
            second_colour = self._colour(second_variable, fallback=background)
            tint = self._colour(variable, fallback=background).blend(second_colour, second_share)
            return background.blend(tint, TINT * (1 - background_share / 2))

        variable, opacity = _SURFACES[surface]
        if surface.startswith("cursor") and background.brightness > 0.5:
            opacity /= 2  # on a light background, the full tint would hide coloured text
        return background.blend(self._colour(variable, fallback=background), opacity)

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
    """The relative luminance of a colour, from 0 for black to 1 for white. The numbers are those of WCAG 2.2."""
    return 0.2126 * _linearise(colour.r) + 0.7152 * _linearise(colour.g) + 0.0722 * _linearise(colour.b)


def _linearise(channel: int) -> float:
    """Convert an sRGB channel (0 to 255) to its share of the full light (0 to 1), as WCAG 2.2 defines it."""
    share = channel / 255
    if share <= 0.04045:
        return share / 12.92
    return float(((share + 0.055) / 1.055) ** 2.4)


def _ensure_contrast(fore: Color, back: Color, minimum: float) -> Color:
    """Blend a colour towards white or black until it has the minimum contrast with `back`."""
    white = Color(255, 255, 255)
    black = Color(0, 0, 0)
    extreme = white if contrast(white, back) >= contrast(black, back) else black

    steps = 50
    for step in range(steps):
        blended = fore.blend(extreme, step / steps)
        if contrast(blended, back) >= minimum:
            return blended
    return extreme


_palettes: dict[tuple[str, bool], Palette] = {}


def palette(app: App[Any]) -> Palette:
    """The palette of the current theme."""
    key = app.theme, app.native_ansi_color
    if key not in _palettes:
        _palettes[key] = Palette(app.theme, app.get_css_variables(), app.native_ansi_color)
    return _palettes[key]


def strip(parts: Iterable[Span], palette: Palette, cells: int, surface: str = "base") -> Strip:
    """Render styled text as a line of exactly `cells` cells. Truncated text ends in `…`.

    A span with the role "key" is a button, together with its label in the next span. See `BaseApp.on_click`.
    """
    segments = []
    used = 0
    labelled_key = ""  # the key whose label may come next
    for text, role in parts:
        style = palette.style(role, surface)
        if role == "key":
            segments += _split_keys(text, style)
            keys = text.split()
            labelled_key = keys[-1] if keys else ""
        elif labelled_key:
            segments.append(Segment(text, _add_key(style, labelled_key)))
            labelled_key = ""
        else:
            segments.append(Segment(text, style))
        used += width(text)
    if used < cells:
        segments.append(Segment(" " * (cells - used), palette.style("text", surface)))
        used = cells
    line = Strip(segments, used)
    if used == cells:
        return line

    # The line is too long. `crop(start, end)` returns a range of its cells, and `crop(start)` all from `start` on.
    if cells < 1:  # there is no room for `…`
        return line.crop(0, cells)
    lost_text = line.crop(cells).text
    if not lost_text.strip():  # losing only blanks needs no `…`
        return line.crop(0, cells)
    return Strip([*line.crop(0, cells - 1), Segment("…", palette.style("dim", surface))], cells)


def _split_keys(keys: str, style: Style) -> list[Segment]:
    """Return a text with one or more keys, such as `- +`, as segments that each remember their key."""
    return [Segment(word, _add_key(style, word.strip())) for word in re.findall(r"\S+|\s+", keys)]


@lru_cache(1024)
def _add_key(style: Style, key: str) -> Style:
    """Return a style that tells a click which key it has hit."""
    return style + Style.from_meta({CLICKED_KEY: key})
