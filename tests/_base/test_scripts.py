"""Reading the shell scripts for nodes."""

import subprocess

from gridtui._base.scripts import read_script, read_stripped_script

SCRIPT = """\
# Print the number of arguments.
count() {
    # The next lines have a number sign, and are code.
    printf '%s\\n' \\
        "$#" '# text'

    echo "${1#a}" # why
}
"""


def test_a_stripped_script_is_smaller_and_does_the_same(tmp_path):
    functions = tmp_path / "functions.sh"
    functions.write_text(SCRIPT)
    main = tmp_path / "main.sh"
    main.write_text("count abc d")

    whole = read_script(functions, main)
    stripped = read_stripped_script(functions, main)

    assert stripped.splitlines()[:3] == ["count() {", "printf '%s\\n' \\", "\"$#\" '# text'"]
    for script in whole, stripped:
        assert subprocess.check_output(["sh", "-c", script], text=True) == "2\n# text\nbc\n"
