"""Inventories as people save and type them: read, or refused with the line and the fix."""

from __future__ import annotations

from pathlib import Path

import pytest

from gridtui import inventory
from gridtui.errors import InventoryError

INI = "[web]\nweb1 ansible_host=192.0.2.1\n"
YAML = "all:\n  hosts:\n    web1:\n      ansible_host: 192.0.2.1\n"

READ: dict[str, tuple[str, bytes]] = {
    "byte order mark": ("hosts.ini", b"\xef\xbb\xbf" + INI.encode()),
    "byte order mark, YAML": ("hosts.yaml", b"\xef\xbb\xbf" + YAML.encode()),
    "joined files": ("hosts.ini", b"# a\n\xef\xbb\xbf" + INI.encode()),
    "Windows line ends": ("hosts.ini", INI.replace("\n", "\r\n").encode()),
    "Windows line ends, YAML": ("hosts.yaml", YAML.replace("\n", "\r\n").encode()),
    "no final newline": ("hosts.ini", INI.strip().encode()),
    "no final newline, YAML": ("hosts.yaml", YAML.strip().encode()),
    "tabs": ("hosts.ini", INI.replace(" ", "\t").encode()),
    ".txt": ("hosts.txt", INI.encode()),
    "INI in a file named .yaml": ("hosts.yaml", INI.encode()),
    "Latin-1 in a comment": ("hosts.ini", b"# B\xfcro\n" + INI.encode()),
    "blank of a web page in a value": ("hosts.ini", INI.strip().encode() + ' note="10\u00a0km"\n'.encode()),
}


@pytest.mark.parametrize("case", READ)
def test_is_read(case: str, tmp_path: Path) -> None:
    name, data = READ[case]
    (tmp_path / name).write_bytes(data)
    loaded = inventory.load([tmp_path / name])
    assert {node.name: node.address for node in loaded.nodes.values()} == {"web1": "192.0.2.1"}
    assert loaded.warnings == ()


NAMES = "only letters, digits and . _ - : % + are safe"
BLANK = "U+00A0 is not a space for Ansible; fix: sed -i 's/\\xC2\\xA0/ /g' FILE"
REFUSED: list[tuple[str, str | bytes, str]] = [
    # encodings
    (
        "a.ini",
        INI.encode("utf-16"),
        "FILE: UTF-16 text; it must be UTF-8; fix: iconv -f UTF-16 -t UTF-8 FILE > FILE.new && mv FILE.new FILE",
    ),
    (
        "a.ini",
        INI.encode("utf-16-le"),
        "FILE: UTF-16LE text; it must be UTF-8; fix: iconv -f UTF-16LE -t UTF-8 FILE > FILE.new && mv FILE.new FILE",
    ),
    (
        "a.yaml",
        YAML.encode("utf-16-be"),
        "FILE: UTF-16BE text; it must be UTF-8; fix: iconv -f UTF-16BE -t UTF-8 FILE > FILE.new && mv FILE.new FILE",
    ),
    (
        "a.ini",
        b"[web]\nweb1 city=M\xfcnchen\n",
        "FILE:2:12: not UTF-8 text; fix: iconv -f WINDOWS-1252 -t UTF-8 FILE > FILE.new && mv FILE.new FILE",
    ),
    ("a.ini", b"[web]\nweb1\n\x01\x00\x02\n", "FILE:3: binary data; it must be UTF-8 text"),
    ("a.yaml", "all:\n  vars: {a: \b}\n", "FILE:2: invalid YAML: control character U+0008; delete it"),
    # spaces and quotes pasted from web pages
    (
        "a.ini",
        INI.replace(" ", "\u00a0"),
        f"FILE:2: invalid host name `web1\u00a0ansible_host=192.0.2.1`; "
        f"put variables after the host name on the same line; {BLANK}",
    ),
    ("a.yaml", YAML.replace("  ", "\u00a0\u00a0"), f"FILE:2:1: invalid group name `\u00a0\u00a0hosts`; {BLANK}"),
    (
        "a.ini",
        "web1 ansible_user=“root”\n",
        'FILE:1:6: the value of ansible_user is in typographic quotes; write "..."',
    ),
    ("a.ini", "web1 note=“a b”\n", 'FILE:1:14: `b”` is not `name=value`; write plain quotes: "..."'),
    (
        "a.yaml",
        "all: {hosts: {web1: {ansible_user: “root”}}}",
        'FILE:1:22: the value of ansible_user is in typographic quotes; write "..."',
    ),
    (
        "a.yaml",
        "```yaml\nall:\n```\n",
        "FILE:1:1: invalid YAML: while scanning for the next token, found character that cannot start any token; "
        "delete the lines that begin with ```",
    ),
    # names of files
    ("a.yaml.txt", YAML, "FILE:1: host `all:` ends in `:`; this looks like YAML; fix: mv -i FILE FOLDER/a.yaml"),
    # ssh syntax
    (
        "a.ini",
        "root@192.0.2.5\nweb1\n",
        "FILE:1: invalid host name `root@192.0.2.5`; write 192.0.2.5 ansible_user=root",
    ),
    ("a.ini", "root@web[1:3] x=1 # y\n", "FILE:1: invalid host name `root@web[1:3]`; write web[1:3] ansible_user=root"),
    (
        "a.ini",
        "CORP\\alice@web1\n",
        "FILE:1: invalid host name `CORPalice@web1`; write web1 ansible_user='CORP\\alice'",
    ),
    ("a.ini", "me:S3CRET@web1\n", "FILE:1: invalid host name `me:...@web1`; write web1 ansible_user=me"),
    (
        "a.ini",
        "ssh://root@web1:2222/\n",
        "FILE:1: invalid host name `ssh://root@web1:2222/`; write web1 ansible_user=root ansible_port=2222",
    ),
    (
        "a.ini",
        "root@2001:db8::1\n",
        "FILE:1: invalid host name `root@2001:db8::1`; write 2001:db8::1 ansible_user=root",
    ),
    (
        "a.ini",
        "root@[2001:db8::1]:22\n",
        "FILE:1: invalid host name `root@[2001:db8::1]:22`; write 2001:db8::1 ansible_user=root ansible_port=22",
    ),
    ("a.ini", "web1 -p 2222\n", "FILE:1:6: `-p` is not `name=value`; write web1 ansible_port=2222"),
    ("a.ini", "ssh web1 -lroot\n", "FILE:1:5: `web1` is not `name=value`; write web1 ansible_user=root"),
    (
        "a.yaml",
        "all:\n  hosts:\n    root@web1:\n",
        "FILE:3:5: invalid host name `root@web1`; write web1: {ansible_user: root}",
    ),
    (
        "a.yaml",
        "all:\n  hosts:\n    root@web1:22:\n",
        "FILE:3:5: invalid host name `root@web1:22`; write web1: {ansible_user: root, ansible_port: 22}",
    ),
    (
        "a.yaml",
        "all:\n  hosts:\n    ssh://web1:22:\n",
        "FILE:3:5: invalid host name `ssh://web1:22`; write web1: {ansible_port: 22}",
    ),
    (
        "a.yaml",
        "all:\n  hosts:\n    web1 -p 22:\n",
        "FILE:3:5: invalid host name `web1 -p 22`; write web1: {ansible_port: 22}",
    ),
    (
        "a.yaml",
        "all:\n  hosts:\n    web1: 2222\n",
        "FILE:3:5: host web1 is the value 2222; write web1: {ansible_port: 2222}",
    ),
    (
        "a.yaml",
        "all:\n  hosts:\n    web1: 192.0.2.1\n",
        "FILE:3:5: host web1 is text; write web1: {ansible_host: 192.0.2.1}",
    ),
    # other lines that people write
    ("a.ini", "192.0.2.1 web1 www\n", "FILE:1:11: `web1` is not `name=value`; write web1 ansible_host=192.0.2.1"),
    ("a.ini", "web1 x = 1\n", "FILE:1:6: `x` is not `name=value`; delete the spaces around `=`"),
    ("a.ini", "web1 ''\n", "FILE:1:1: `` is not `name=value`; write one host per line, then its variables"),
    ("a.ini", "web1 ; old\n", "FILE:1:6: `;` is not `name=value`; a comment begins with `#`"),
    ("a.ini", "web1,web2\n", f"FILE:1: host name `web1,web2` contains `,`; {NAMES}; write one host per line"),
    (
        "a.yaml",
        "all:\n  hosts: web1 web2\n",
        f"FILE:2:3: host name `web1 web2` contains character U+0020; {NAMES}; write one host per line",
    ),
]


@pytest.mark.parametrize(("name", "data", "expected"), REFUSED, ids=lambda part: str(part)[:30])
def test_is_refused_with_the_fix(name: str, data: str | bytes, expected: str, tmp_path: Path) -> None:
    file = tmp_path / name
    file.write_bytes(data.encode() if isinstance(data, str) else data)
    with pytest.raises(InventoryError) as caught:
        inventory.load([file])
    assert str(caught.value) == expected.replace("FILE", str(file)).replace("FOLDER", str(tmp_path))


def test_variables_are_refused_alike(tmp_path: Path) -> None:
    (tmp_path / "hosts").write_text("web1\n")
    (tmp_path / "host_vars").mkdir()
    variables = tmp_path / "host_vars" / "web1.yml"
    variables.write_bytes(b"# B\xfcro\ncity: K\xf6ln\n")
    with pytest.raises(InventoryError) as caught:
        inventory.load([tmp_path / "hosts"])
    assert str(caught.value).startswith(f"{variables}:2:8: not UTF-8 text; fix: iconv ")


def test_a_port_in_yaml(tmp_path: Path) -> None:
    (tmp_path / "a.yaml").write_text("all:\n  hosts:\n    web1:2222\n")
    assert inventory.load([tmp_path / "a.yaml"]).nodes["web1"].port == 2222
