"""The values of `-e`."""

import pytest

from gridtui.errors import UsageError
from gridtui.playbooks.variables import parse_extra


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        # As in ansible-playbook.
        (
            "ver=1.10 mode=0644 m=755 at=1:30 day=2026-01-02",
            {"ver": "1.10", "mode": "0644", "m": "755", "at": "1:30", "day": "2026-01-02"},
        ),
        ('a=\'x y=1\' b="q \\" r" c= d=e=f', {"a": "x y=1", "b": 'q " r', "c": "", "d": "e=f"}),
        (
            "a={{ b | default(c=1) }} d='true' e=x\\ny #f=1",
            {"a": "{{ b | default(c=1) }}", "d": "true", "e": "x\ny #f=1"},
        ),
        ('{"n": 1, "list": ["1.10"]}', {"n": 1, "list": ["1.10"]}),
        ("{a: b}", {"a": "b"}),
        # Beyond it.
        ("a=true b=No", {"a": True, "b": False}),
        ("a=[1, b=2, 'x ]'] c={port: 80}", {"a": [1, "b=2", "x ]"], "c": {"port": 80}}),
        ("message=it's two words", {"message": "it's two words"}),
        ("sandbox_cpu=50 gridtui_window=90", {"sandbox_cpu": 50, "gridtui_window": 90}),
    ],
)
def test_values(text, expected):
    assert parse_extra([text])[0] == expected


@pytest.mark.parametrize("text", ["a", "", "=1", "a-b=1", "a=[1", "[1]", "{a", "@missing.yml"])
def test_invalid(text):
    with pytest.raises(UsageError):
        parse_extra([text])


def test_later_options_win_and_files_are_left_to_ansible(tmp_path, monkeypatch):
    (plain := tmp_path / "plain.yml").write_text("a: 2\nb: 2\n")
    (encrypted := tmp_path / "vault.yml").write_text("$ANSIBLE_VAULT;1.1;AES256\n3030\n")
    with pytest.raises(UsageError, match="no vault password"):
        parse_extra([f"@{encrypted}"])
    monkeypatch.setenv("ANSIBLE_VAULT_PASSWORD_FILE", "key")
    known, sources = parse_extra(["a=1", f"@{plain}", f"@{encrypted}", "b=3"])
    assert (known, sources) == ({"a": 2, "b": "3"}, ({"a": "1"}, plain, encrypted, {"b": "3"}))
