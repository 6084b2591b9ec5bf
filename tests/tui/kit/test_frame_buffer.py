"""After any sequence of updates, the terminal shows exactly what a full repaint by Textual would show."""

from __future__ import annotations

import math
from collections.abc import Iterator
from pathlib import Path
from random import Random

import pytest
from rich.color import ColorSystem
from rich.segment import Segment
from rich.style import Style
from textual.strip import Strip

from benchmarks.terminal import Screen
from gridtui.tui.kit.cells import TerminalFeatures, move_to, to_cells
from gridtui.tui.kit.frame_buffer import FrameBuffer

from ..terminal import Terminal

WIDTH = 40
HEIGHT = 12
TRUE = ColorSystem.TRUECOLOR
PLAIN = (" ", "   ", " " * 20, "a", "web01", "00000000", "42%", "━━━━━", "──", "●", "⣀⣀⠤", "µs")
IRREGULAR = ("日本語", "😀", "e\u0301")


def appearance(screen: Screen) -> dict[tuple[int, int], object]:
    """Each cell as it looks: a plain space has only a background."""
    return {
        (x, y): pen.background if text == " " and not pen.attributes & {4, 7, 9} else (text, pen)
        for y in range(screen.height)
        for x, (text, pen) in enumerate(zip(screen.cells[y], screen.pens[y], strict=True))
    }


def repainted(lines: list[Strip], colours: ColorSystem = TRUE) -> dict[tuple[int, int], object]:
    screen = Screen(lines[0].cell_length, len(lines))
    for y, line in enumerate(lines):
        # A copy, because `render_ansi` stores its result in the style.
        parts = (f"\x1b[0;{Strip.render_ansi((style or Style()).copy(), colours)}m{text}" for text, style, _ in line)
        screen.feed((move_to(0, y) + "".join(parts)).encode())
    return appearance(screen)


def captured(terminal: Terminal, width: int, height: int) -> dict[tuple[int, int], object]:
    screen = Screen(width, height)
    screen.feed(terminal._tmux("capture-pane", "-epN").replace("\n", "\r\n").encode())
    return appearance(screen)


def random_strip(chance: Random, width: int) -> Strip:
    words = PLAIN + IRREGULAR * (chance.random() < 0.2)
    styles = (
        ("", "", "", "bold", "dim italic", "reverse", "bold underline", "strike"),
        ("", "#ccd3dc", "#ccd3dc", "red", "color(200)"),
        ("", "on #11151b", "on #11151b", "on #11151b", "on bright_blue"),
    )
    parts = [Segment(chance.choice(words), Style.parse(" ".join(map(chance.choice, styles)))) for _ in range(9)]
    return Strip(parts).adjust_cell_length(width, Style())


def random_frames(
    chance: Random, features: TerminalFeatures, colours: ColorSystem = TRUE
) -> Iterator[tuple[str, list[Strip]]]:
    """Output, some of it for frames that were overtaken halfway, and the lines that it must result in."""
    buffer = FrameBuffer(WIDTH, HEIGHT)
    lines = [random_strip(chance, WIDTH) for _ in range(HEIGHT)]
    for _ in range(8):
        output = ""
        for _ in range(3):
            top = chance.randrange(3)
            bottom = HEIGHT - chance.randrange(3)
            shift = chance.randint(-3, 3)
            lines[top:bottom] = lines[top:bottom][shift:] + lines[top:bottom][:shift]
            for y, line in enumerate(lines):
                buffer.put(0, y, to_cells(line, colours))
            for y in chance.choices(range(HEIGHT), k=chance.choice((1, 3, 12))):
                left, right = sorted(chance.sample(range(WIDTH + 1), 2))
                patch = random_strip(chance, right - left)
                lines[y] = Strip.join([lines[y].crop(0, left), patch, lines[y].crop(right, WIDTH)])
                buffer.put(left, y, to_cells(patch, colours), urgent=chance.random() < 0.3)
            if chance.random() < 0.1:
                output += "\x1b[3;3Ha message from wall"
                buffer.invalidate()
            output += buffer.render(features, chance.choice((1, 200, 9999, math.inf)))
        while buffer.pending:
            output += buffer.render(features, 200)
        yield output, lines


@pytest.fixture(autouse=True)
def stages(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("gridtui.tui.kit.frame_buffer.STAGED_BYTES", 100)


@pytest.mark.slow
@pytest.mark.parametrize("colours", [ColorSystem.STANDARD, ColorSystem.EIGHT_BIT, TRUE])
@pytest.mark.parametrize("seed", range(16))
def test_random_updates(seed: int, colours: ColorSystem) -> None:
    features = TerminalFeatures(*(bool(seed >> bit & 1) for bit in range(4)))
    screen = Screen(WIDTH, HEIGHT)
    screen.repeats = features.repeat
    for output, lines in random_frames(Random(f"{seed} {colours}"), features, colours):
        screen.feed(output.encode())
        assert appearance(screen) == repainted(lines, colours)


@pytest.mark.slow
@pytest.mark.needs("tmux")
def test_random_updates_in_tmux(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("LC_ALL", "C.UTF-8")
    terminal = Terminal(tmp_path, WIDTH + 1, HEIGHT)
    # capture-pane omits erased cells at the end of a line.
    edge = "".join(move_to(WIDTH, y) + "|" for y in range(HEIGHT))
    try:
        terminal.keys("echo qui''et; exec cat", "Enter")
        terminal.wait_for("quiet")
        device = Path(terminal.flag("pane_tty"))
        for seed in range(4):
            features = TerminalFeatures(erase=bool(seed & 1), vertical_tab=bool(seed & 2))
            for number, (output, lines) in enumerate(random_frames(Random(seed), features)):
                device.write_bytes(f"\x1b[?7l{output}{edge}\x1b]2;{number}\x07".encode())
                terminal.wait_for_title(str(number))
                assert captured(terminal, WIDTH, HEIGHT) == repainted(lines)
    finally:
        terminal.close()


def update(before: list[str], after: list[str]) -> str:
    buffer = FrameBuffer(WIDTH, len(before))
    for lines in (before, after):
        for y, line in enumerate(lines):
            buffer.put(0, y, to_cells(Strip([Segment(line)]).adjust_cell_length(WIDTH), TRUE))
        output = buffer.render(TerminalFeatures(erase=True, repeat=True, vertical_tab=True))
    return output.replace("\x1b[", "^")


@pytest.mark.parametrize(
    ("before", "after", "output"),
    [
        (["cpu 41%"], ["cpu 41%"], ""),
        (["cpu 41%", "mem 17%"], ["cpu 42%", "mem 18%"], "^1;6H2\v\b8"),
        ([""], ["━" * 30], "^H━^29b"),
        ([letter * 30 for letter in "abcde"], [letter * 30 for letter in "bcdef"], "^H^M^5H^Lf^29b^10X"),
        ([""], ["👩\u200d💻x"], "^H^K👩\u200d💻^1;3Hx ^36b"),
        ([""], ["❤\ufe0fx"], "^H^K❤\ufe0f^1;3Hx ^36b"),
        ([""], ["a\x1b\x07\x9bb"], "^Hab"),
    ],
    ids=["nothing", "column", "repeat", "scroll", "joined emoji", "variation selector", "control characters"],
)
def test_output(before: list[str], after: list[str], output: str) -> None:
    assert update(before, after) == output


def test_a_combining_mark_in_another_style_stays_with_its_letter() -> None:
    cells = to_cells([Segment("本", Style(bold=True)), Segment("\u0301x")], TRUE)
    assert [text for text, _, _ in cells] == ["本\u0301", "", "x"]


def test_a_slow_link_gets_header_and_footer_then_text_then_graphics() -> None:
    buffer = FrameBuffer(WIDTH, 4)
    screen = Screen(WIDTH, 4)
    seen = []
    for y, (char, style) in enumerate({"h": "on blue", "━": "green", "t": "none", "f": "on blue"}.items()):
        buffer.put(0, y, to_cells([Segment(char * WIDTH, Style.parse(style))], TRUE))
    screen.on_frame = lambda: seen.append("".join(row[0] for row in screen.cells))
    screen.feed(buffer.render(TerminalFeatures(synchronise=True), 9999).encode())
    assert seen == ["h  f", "h tf", "h━tf"]


def test_urgent_lines_come_first_and_no_line_starves() -> None:
    buffer = FrameBuffer(1, 3)
    order = ""
    buffer.render(TerminalFeatures())
    for letters in ("abc", "def", "ghi"):
        for y, letter in enumerate(letters):
            buffer.put(0, y, to_cells([Segment(letter)], TRUE), urgent=letter == "c")
        order += buffer.render(TerminalFeatures(), 1)[-1]
    assert order == "cdh"
