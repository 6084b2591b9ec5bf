"""The progress board, with and without a terminal."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from .terminal import Terminal

pytestmark = pytest.mark.slow

SCRIPT = r"""
import asyncio, sys
from gridtui.cli.progress import ProgressBoard, ProgressRow

class Board(ProgressBoard):
    def build_rows(self):
        return [ProgressRow(f"node{n}", "[/red]:smile:\x1b[2J" + "x" * 500) for n in range(20)]

async def main():
    board = Board()
    task = asyncio.create_task(board.tick())
    await asyncio.to_thread(input)
    board.note("permanent")
    with board.paused():
        await asyncio.sleep(0.5)
        await asyncio.to_thread(input, "prompt:")
        if board.enabled:
            print(file=sys.stderr)  # as getpass does, because Enter is not echoed
    await asyncio.to_thread(input)
    task.cancel()

asyncio.run(main())
print("rich" in sys.modules)
"""


def test_without_a_terminal_only_notes_are_printed() -> None:
    env = {**os.environ, "FORCE_COLOR": "1"}
    done = subprocess.run([sys.executable, "-c", SCRIPT], input="\n" * 3, env=env, capture_output=True, text=True)
    assert (done.stdout, done.stderr) == ("prompt:False\n", "permanent\n")


@pytest.mark.needs("tmux")
def test_rows_are_literal_hidden_during_prompts_and_erased(tmp_path: Path) -> None:
    (script := tmp_path / "board.py").write_text(SCRIPT)
    with Terminal(tmp_path, env=dict(os.environ)) as screen:
        screen.run(["sh", "-c", 'stty -echo; exec "$@"', "sh", sys.executable, script])
        screen.until(lambda: "and 4 more" in screen.screen(), 30)
        screen.until(lambda: "node0   [/red]:smile:·[2Jxxx" in screen.screen(), 30)
        screen.press("Enter")
        screen.until(lambda: "prompt:" in screen.screen(), 30)
        assert "xxx" not in screen.screen()
        screen.press("Enter")
        screen.until(lambda: "and 4 more" in screen.screen(), 30)
        screen.press("Enter")
        screen.until(lambda: "exit=0" in screen.screen(), 30)
        assert "permanent" in screen.screen()
        assert "xxx" not in screen.screen()
