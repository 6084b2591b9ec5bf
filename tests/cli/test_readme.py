"""The README's examples can be pasted."""

import re
import subprocess
import sys
from pathlib import Path

README = Path(__file__).parents[2].joinpath("README.md").read_text()
SHELL = "\n".join([*re.findall(r"```sh\n(.*?)```", README, re.S), *re.findall(r"(?m)^\$ (.*)", README)])


def test_a_shell_reads_every_block():
    subprocess.run(["sh", "-n"], input=SHELL, text=True, check=True)
    assert not re.search(r"<[a-z ]+>|(?m:^\$ )", SHELL)
    bare = re.sub(r"'[^']*'|#.*", "", SHELL)
    assert not re.search(r"[\[*?&]", bare), "a shell expands it: zsh refuses what matches no file"


def test_the_python_example_runs(program):
    program.inventory("all: {hosts: {here: {ansible_connection: local}}}\n")
    example = re.findall(r"```python\n(.*?)```", README, re.S)[0]

    done = subprocess.run(
        [sys.executable, "-c", example], cwd=program.folder, env=program.env, capture_output=True, text=True, check=True
    )

    assert (done.stdout, done.stderr) == ("{'here': <Result here ok 'Linux'>}\n", "")
