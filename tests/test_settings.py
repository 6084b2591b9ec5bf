"""Loading and validation of the settings file."""

from __future__ import annotations

from dataclasses import replace
from importlib import metadata
from pathlib import Path

import pytest

from gridtui import settings
from gridtui.errors import SettingsError
from gridtui.settings import Settings, scale_intervals


def write(folder: Path, text: str) -> Path:
    path = folder / "config.toml"
    path.write_text(text)
    return path


def test_a_missing_file_means_the_defaults(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    monkeypatch.delenv("GRIDTUI_CONFIG", raising=False)
    assert settings.load() == settings.Settings()


def test_engines_have_their_own_tables(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    points = metadata.EntryPoints(metadata.EntryPoint(name, "a:B", "gridtui.engines") for name in ("pbs", "slurm"))
    monkeypatch.setattr(metadata, "entry_points", points.select)
    text = """
        [jobs.slurm]
        partition = "gpu"
        options = {qos = "long", nice = 5, exclusive = ""}
        [jobs.pbs]
        queue = "short"
        [jobs.engines.lsf]
        slots = 2
        [jobs.slrum]
        partition = "gpu"
    """
    warnings: list[str] = []
    jobs = settings.load(path := write(tmp_path, text), warnings.append).jobs
    assert jobs.slurm == settings.SlurmSettings(partition="gpu", options={"qos": "long", "nice": "5", "exclusive": ""})
    assert jobs.engines == {"pbs": {"queue": "short"}, "lsf": {"slots": 2}}
    assert warnings == [f"{path}: jobs.slrum: unknown setting, ignored; did you mean slurm?"]


def test_values_are_taken_by_type(tmp_path: Path) -> None:
    loaded = settings.load(
        write(
            tmp_path,
            """
            [intervals]
            fast = 5
            [ssh]
            host_keys = "accept-new"
            logins = 4
            [dashboard]
            columns = ["state", "name"]
            [dashboard.keys]
            quit = "ctrl+q"
            [thresholds.disk]
            warn = 70
            [jobs.licences]
            matlab = 4
            """,
        )
    )
    assert loaded.intervals.fast == 5.0
    assert loaded.ssh.host_keys == "accept-new"
    assert loaded.ssh.logins == 4
    assert loaded.dashboard.columns == ("state", "name")
    assert loaded.dashboard.keys == {"quit": "ctrl+q"}
    assert loaded.thresholds == {"disk": {"warn": 70}}
    assert loaded.jobs.licences == {"matlab": 4}


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("[intervals]\nfast = 0", "intervals.fast is 0; it must be a number above 0"),
        ("[intervals]\nfast = true", "intervals.fast is True; it must be a number above 0"),
        ("[intervals]\nping = 0.01", "intervals.ping is 0.01; it must be from 0.05 s to a week"),
        ("[intervals]\nslow = inf", "intervals.slow is inf; it must be from 0.05 s to a week"),
        ("[ssh]\nlogins = 1.5", "ssh.logins is 1.5; it must be a whole number above 0"),
        ("intervals = 3", "intervals is 3; it must be a table"),
        ('[ssh]\nhost_keys = "no"', "ssh.host_keys is 'no'; it must be `strict` or `accept-new`"),
        ('[ssh]\nconfig = "~/no-such-file"', "invalid ssh.config '~/no-such-file': no such file"),
        ("[dashboard.keys]\nquit = 3", "dashboard.keys is {'quit': 3}; it must be a table of text"),
        ('[jobs.licences]\na = "4"', "jobs.licences is {'a': '4'}; it must be a table of whole numbers"),
        ("[jobs.slurm.options]\nexclusive = true", 'options.exclusive is True; it must be text or a number; write ""'),
        ("[ssh", "not valid TOML"),
        ("[intervals]\nfast = 1h30m # slow", '(at line 2, column 9); fix: fast = "1h30m"'),
        ('[intervals]\nfast = "often"', "intervals.fast: invalid duration `often`; try `90s`, `2h`, `1d`"),
        ('[jobs]\ngrace = "0s"', "jobs.grace: invalid duration `0s`: it must be above 0"),
        ('[guard]\nread_only = "perhaps"', "guard.read_only: invalid truth value `perhaps`; try `true`, `false`"),
    ],
)
def test_mistakes_are_named(tmp_path: Path, text: str, message: str) -> None:
    path = write(tmp_path, text)
    with pytest.raises(SettingsError) as caught:
        settings.load(path)
    assert message in str(caught.value)
    assert str(path) in str(caught.value)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be"])
@pytest.mark.parametrize("end", ["\n", "\r\n", "\r"])
def test_encodings_and_line_ends_of_editors(tmp_path: Path, encoding: str, end: str) -> None:
    path = tmp_path / "config.toml"
    path.write_bytes(end.join(("[ssh]", 'known_hosts = "~/schlüssel"', "")).encode(encoding))
    assert settings.load(path).ssh.known_hosts == "~/schlüssel"


def test_another_encoding_is_named_with_its_line(tmp_path: Path) -> None:
    path = tmp_path / "config.toml"
    path.write_bytes('[ssh]\nknown_hosts = "~/schlüssel"\n'.encode("cp1252"))
    with pytest.raises(SettingsError, match=r"line 2 is not valid UTF-8; fix: save the file as UTF-8"):
        settings.load(path)


def test_unknown_names_are_ignored(tmp_path: Path) -> None:
    path = write(
        tmp_path, "new = 1\n[intervals]\nfats = 5\nslow = 9\n[ssh.more]\nx = 1\n[thresholds]\ndsik = 80\ndisk = 80\n"
    )
    warnings: list[str] = []
    loaded = settings.load(path, warnings.append)
    assert (loaded.intervals.slow, loaded.thresholds) == (9.0, {"disk": 80})
    assert warnings == [
        f"{path}: new: unknown setting, ignored",
        f"{path}: intervals.fats: unknown setting, ignored; did you mean fast?",
        f"{path}: ssh.more: unknown setting, ignored",
        f"{path}: thresholds.dsik: unknown metric, ignored; did you mean disk?",
    ]


def test_a_named_file_must_exist(tmp_path: Path) -> None:
    with pytest.raises(SettingsError, match="no such settings file"):
        settings.load(tmp_path / "none.toml")


def test_xdg_folders_ignore_relative_paths(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("XDG_STATE_HOME", "relative")
    assert settings.state_folder() == tmp_path / ".local/state/gridtui"
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    assert settings.state_folder() == tmp_path / "state/gridtui"


def test_the_guides_example_can_be_read(tmp_path: Path) -> None:
    guide = (Path(__file__).parents[1] / "docs" / "REFERENCE.md").read_text()
    assert settings.load(write(tmp_path, guide.split("```toml\n")[1].split("```")[0])).intervals.fast == 5


def test_large_fleets_get_longer_intervals() -> None:
    settings = Settings()
    assert scale_intervals(settings, 1000) is settings
    many = scale_intervals(settings, 5000)
    assert (many.intervals.ping, many.ssh.keepalive) == (5, 25)
    slow = replace(settings, intervals=replace(settings.intervals, ping=60))
    assert scale_intervals(slow, 5000).intervals.ping == 60


def test_a_huge_file_is_refused_without_reading_it(tmp_path: Path) -> None:
    huge = tmp_path / "config.toml"
    with huge.open("wb") as stream:
        stream.truncate(20 << 20)
    with pytest.raises(SettingsError, match="larger than 4 MB"):
        settings.load(huge)
