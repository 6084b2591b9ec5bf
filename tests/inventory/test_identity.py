"""Which inventories share their state."""

from contextlib import closing
from pathlib import Path

import pytest

from gridtui.cli.base import CliContext
from gridtui.errors import InventoryError
from gridtui.fleet.check import CheckState
from gridtui.inventory import load
from gridtui.inventory.identity import find_move, find_origin, list_node_names
from gridtui.monitor.recorder import path_for
from gridtui.monitor.recorder.writer import RecordingWriter
from gridtui.settings import HistorySettings, state_folder

FLEET = "a1,b2,c3"
OLD = Path("old/inventory.yaml")
DEFAULT = Path("gridtui/inventory.yaml")


@pytest.fixture(autouse=True)
def home(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in ("HOME", "XDG_CONFIG_HOME"):
        monkeypatch.setenv(name, str(tmp_path))
    for name in ("old", "new", "gridtui"):
        Path(name).mkdir()
    write(OLD, FLEET)


def write(path, nodes):
    hosts = "".join(f"    {name}: {{ansible_host: 198.18.0.{number}}}\n" for name, number in nodes.split(","))
    path.write_text(f"all:\n  hosts:\n{hosts}")


def locate_state(path):
    return path_for(find_origin(load([path])), ())


@pytest.mark.parametrize(
    "steps",
    [
        "mv old default; same default; mv default old; same old; mv old new; same new",
        "mv old new; ln new old; same old; same new",
        "cp old default; same default; same old; rm old; same default",
        "cp old default; same default; mv old new; rm default; same new",
        "cp old new; other new; same old",
        "mv old default; write default a1,b2,c3,d4; same default; write default a5,b6; same default",
        "mv old default; write default a4,b5,c6; other default",
        "cp old default; same default; write default a4,b5,c6; other default; same old",
        "mv old default; same default; write old a4,b5,c6; other old; same default",
        "mv old default; write old a4,b5,c6; other old; same default",
        "mv old new; write old x4,y5; other old; same new",
        "write old a4,b5,c6; same old",
        "write old x4,y5; other old; write old a1,b2,c3; same old",
    ],
)
def test_state_follows_the_fleet(steps):
    state = locate_state(OLD)
    assert state == path_for([OLD.resolve()], ())
    places = {"old": OLD, "default": DEFAULT, "new": Path("new/hosts.yaml")}
    actions = {
        "mv": Path.rename,
        "rm": Path.unlink,
        "cp": lambda source, target: target.write_text(source.read_text()),
        "ln": lambda target, link: link.symlink_to(target.resolve()),
        "write": write,
    }
    for verb, *words in map(str.split, steps.split(";")):
        if verb in actions:
            actions[verb](*(places.get(word, word) for word in words))
        else:
            assert (locate_state(places[words[0]]) == state) == (verb == "same"), (verb, words)


@pytest.mark.parametrize("cron_first", [False, True])
def test_a_recording_of_an_earlier_release_is_found(cron_first):
    with closing(RecordingWriter(path_for([OLD.resolve()], ()), HistorySettings())) as writer:
        writer.begin(load([OLD]).nodes.values(), 1, [OLD.name])
    OLD.rename(DEFAULT)
    assert not cron_first or find_move([OLD]) == (DEFAULT.resolve(),)
    assert locate_state(DEFAULT) == writer.path


@pytest.mark.parametrize("earlier_release", [False, True])
def test_only_monitoring_follows_a_move_and_says_so_once(capsys, earlier_release):
    if earlier_release:
        CheckState.locate([str(OLD.resolve()), "", ""]).write_text('{"nodes": {"a": {}, "b": {}, "c": {}}}')
    else:
        locate_state(OLD)
    OLD.unlink()
    write(DEFAULT, "x1,y2")
    assert not find_move([OLD])
    write(DEFAULT, FLEET)
    assert not find_move([Path("typo.yaml")])
    for _ in range(3):
        assert CliContext((OLD,), follows_move=True).fleet().inventory.sources == (DEFAULT.resolve(),)
    assert capsys.readouterr().err.count("has moved to") == 1
    with pytest.raises(InventoryError, match=f"fix: use -i {DEFAULT.resolve()}"):
        CliContext((OLD,)).fleet()


def test_cron_is_told_once_that_the_copy_has_other_nodes(capsys):
    locate_state(OLD)
    write(DEFAULT, f"{FLEET},d4")
    locate_state(DEFAULT)
    for _ in range(2):
        assert list_node_names(CliContext((OLD,), follows_move=True).fleet().inventory) == set("abcd")
    assert capsys.readouterr().err.count("has other nodes") == 1


def test_a_damaged_list_is_reported():
    locate_state(OLD)
    (state_folder() / "inventories.json").write_text("{")
    assert "is damaged" in CliContext((OLD,)).fleet().access.warnings[0]
