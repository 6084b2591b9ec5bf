"""Compare the syntax of hundreds of small inventories with one run of ansible-inventory.

Each file has its own hosts and groups, so a difference identifies the file. `test_peer_random` covers precedence.
"""

from __future__ import annotations

from pathlib import Path
from random import Random

import pytest

from gridtui import inventory

from . import peer

FILES = 300

TYPED = r"""
    1 -5 +5 007 0x1F 0o17 0b11 1_000 1e3 1.50 .5 5. -0 1:30 10:20:30 10.0.0.1 1.2 2001:db8::1
    12a 0777 1e-3 1.0e+3 0x 1__0 ١
    True False None true yes No on null ~ NaN inf .inf Null TRUE y n
    a a-b a.b/c a_b é 2026-01-02 2026-01-02T03:04:05Z 2026-01-02T03:04:05+01:00 1,2 a,b a=b a==b =x x=
    @x %x &x ?x !x |x >x `x` -x --x - * ^
    $HOME ~/.ssh/id a:b a::b :a C:\temp \n a\\b \' \" a# #a a#b //x ; ;a a;b
    [] {} () [1,2] [1,"a"] (1,) (1) {1,2} {1:2} {'k':'v'}
    {"k":[1,None]} [a,b] {a:b} {a,b} [1, {1 {{x}} '' "" 'a' "a" 'it''s' "it's" a'b'c a"b"c
    '1' "1" "'1'" '"1"' "'True'" 'a\nb' "a\nb" "a\tb"
    '#a' b'x' r'x' u'x' f'x' b"x" 1j 1+2j 1+1 ... a... not
    """
VALUES = tuple(TYPED.split())
BLANKS = (
    "'a b'",
    '"a b"',
    "'say \"x\"'",
    '"a # b"',
    "'[1, 2]'",
    "\"{'k': 'a b'}\"",
    "' a '",
    '" 1 "',
    "'a  b'",
    r'"a\\ b"',
    r'"a \"b\" c"',
    '"{{ x }}"',
)
"""Values with spaces, quoted for a host line."""
LOOSE = (
    "a b",
    "a # b",
    "1 # b",
    "'a' # b",
    "'a' 'b'",
    "[1, 2]",
    "{'k': 'a b'}",
    "[1, 2] # b",
    "None # b",
    "{{ a }}",
    "a  b",
    "not a",
    "x: 1",
    "- a",
)
"""Values with spaces that extend to the end of the line."""
YAML_ONLY = (
    "!!str 5",
    "!unsafe '{{ x }}'",
    "&a [1]",
    "[a, b: c]",
    "{a: 1, b: [c]}",
    "{a, b}",
    "|\n{0}  two\n{0}  lines",
    ">-\n{0}  two\n{0}  lines",
    "\n{0}  k: 1\n{0}  l: [2]",
    "\n{0}- 1\n{0}- a: b",
    '"\\u00e9\\x41"',
    "two\n{0}  lines",
    "",
    "# comment",
    "a#b # comment",
    "!!float 5",
    "!!set {a}",
)
PATTERNS = (
    "{0}a",
    "{0}a.example.net",
    "{0}web[1:3]",
    "{0}web[01:03]",
    "{0}web[1:5:2].x",
    "{0}n[a:c]",
    "{0}n[A:C]-[1:2]",
    "{0}p:2222",
    "{0}p[1:2]:22",
    "{0}x_y",
    "{0}x--y",
    "{0}[3:3]",
    "{0}z[:2]",
)


def ini(random: Random, name: str) -> str:
    groups = [f"{name}{letter}" for letter in ("g", "h-1", "i.x", "j_", "k")]
    sections = [[f"[{groups[0]}]"]]
    for index, group in enumerate(groups):
        kind = random.choice(["", "", ":hosts", ":vars", ":children"]) if index else random.choice(["", ":vars"])
        lines = [random.choice(["[{0}]", "[{0}] # note", " [{0}]", "[{0}]\t"]).format(group + kind)]
        for _ in range(random.randint(0, 3)):
            value = random.choice(VALUES)
            if kind == ":children":
                lines.append(random.choice(["{0}", " {0} # note", "{0}\t"]).format(random.choice(groups[:index])))
            elif kind == ":vars":
                value = random.choice((value, *LOOSE, *BLANKS))
                lines.append(
                    random.choice(["v{0}={1}", "v{0} = {1}", "v{0}\t=\t{1} "]).format(random.randint(1, 3), value)
                )
            else:
                words = [random.choice(PATTERNS).format(name)]
                some = random.choices((*VALUES, *BLANKS), k=random.randint(0, 2))
                words += [f"v{random.randint(1, 3)}={value}" for value in some]
                lines.append(random.choice([" ", "  ", "\t"]).join(words) + random.choice(["", "", " # it's", " "]))
            lines.append(random.choice(["", "# note", "; [note]", "  # x", "\t"]))
        sections.append(lines)
    sections += [[f"[{group}]"] for group in groups]
    random.shuffle(sections)
    return "\n".join(line for section in sections for line in section) + random.choice(["", "\n"])


def yaml(random: Random, name: str) -> str:
    def variables(blanks: str, most: int) -> list[str]:
        lines = []
        for index in range(random.randint(1, most)):
            value = random.choice((*VALUES, *LOOSE, *BLANKS, *YAML_ONLY, *YAML_ONLY))
            if value in YAML_ONLY:
                value = value.replace("{0}", blanks)
            lines.append(f"{blanks}v{index}: {value}")
        return lines

    lines = random.choice([[], ["---"], ["# note", "%YAML 1.1", "---"]])
    for letter in "ghi":
        lines += [random.choice(["{0}:", '"{0}":', "{0}:  # note", "? {0}\n:"]).format(f"{name}{letter}")]
        if random.random() < 0.5:
            lines += ["  vars:", *variables("    ", 2)]
        lines += ["  hosts:"]
        for pattern in random.sample(PATTERNS, 2):
            lines.append(
                random.choice(["    {0}:", "    '{0}':", "    {0}: {{}}", "    {0}: null"]).format(pattern.format(name))
            )
            if lines[-1].endswith(":") and random.random() < 0.5:
                lines += variables("      ", 2)
        if letter != "g" and random.random() < 0.5:
            lines += [
                random.choice(["  children: {0}g", "  children: {{{0}g: }}", "  children:\n    {0}g:"]).format(name)
            ]
    return "\n".join(lines) + random.choice(["", "\n", "\n...\n"])


@pytest.mark.slow
@pytest.mark.timeout(120)
@pytest.mark.parametrize("seed", [1])
def test_the_same_as_ansible(seed: int, tmp_path: Path) -> None:
    random = Random(seed)
    texts = {f"q{index}q": (ini if index % 2 else yaml)(random, f"q{index}q") for index in range(FILES)}
    suffixes = (".yaml", ".ini")
    peer.write(tmp_path / "x", {name + suffixes[index % 2]: text for index, (name, text) in enumerate(texts.items())})
    theirs, refused = peer.folder(tmp_path / "x", tmp_path)
    loaded = inventory.validate([tmp_path / "x"])[1]
    assert loaded
    left_out = {Path(text.split(":")[0]).stem: text for text in loaded.warnings if ": skipped: " in text}
    for name in refused ^ left_out.keys():
        raise AssertionError(f"{left_out.get(name, 'only Ansible refuses this')}\n{texts[name]}")
    assert len(refused) < FILES / 4
    # Ansible keeps what it read of a file before the line that it refuses.
    peer.compare(peer.ours(loaded), theirs, texts, refused)
