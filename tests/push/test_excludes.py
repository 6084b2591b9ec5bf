"""Patterns that protect nothing from --delete. rsync itself says which those are."""

import subprocess

import pytest

from gridtui.errors import UsageError
from gridtui.push import Direction, TransferOptions, TransferPlan
from gridtui.push.excludes import check_excludes, check_order

PATTERNS = """
    uploads uploads/ /uploads uploads/* **/uploads /up* ./uploads ./uploads/ ./app/uploads app/uploads /app/uploads
    {top}/node/app/uploads {top}/app/uploads node/app/uploads uploads,logs {{uploads,logs}} uploads/. uploads//
"""


@pytest.mark.needs("rsync")
@pytest.mark.parametrize(("source", "destination"), [("app/", "node/app"), ("app", "node")])
@pytest.mark.parametrize("pattern", [*PATTERNS.split(), "", "uploads logs", "uploads\r", "uploads "])
def test_a_pattern_is_refused_if_rsync_would_delete(tmp_path, monkeypatch, source, destination, pattern):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "app").mkdir()
    (tmp_path / "node/app/uploads").mkdir(parents=True)
    (tmp_path / "node/app/uploads/photo").touch()
    rule = "--exclude=" + pattern.format(top=tmp_path)
    preview = subprocess.check_output(["rsync", "-ain", "--delete", rule, source, destination], text=True)
    plan = TransferPlan((source,), destination, options=TransferOptions(delete=True, filters=(rule,)))

    if "photo" in preview:
        with pytest.raises(UsageError, match="would not protect"):
            check_excludes(plan)
    else:
        check_excludes(plan)


@pytest.mark.parametrize(
    "pattern", ["*,v", "a[,]b", "a[ ]b", "app/", "app/cache", "/logs", "*.log", "**/app/x", ".git"]
)
def test_usual_patterns_are_accepted(tmp_path, monkeypatch, pattern):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "app/app").mkdir(parents=True)
    check_excludes(
        TransferPlan(("app/",), "/srv", options=TransferOptions(delete=True, filters=(f"--exclude={pattern}",)))
    )


@pytest.mark.parametrize("pattern", ["shop/uploads", "www/shop/uploads", "/shop/uploads", "dist/uploads"])
def test_any_ending_of_a_source_or_the_destination_counts_as_a_path(pattern):
    options = TransferOptions(delete=True, filters=(f"--exclude={pattern}",))
    with pytest.raises(UsageError) as caught:
        check_excludes(TransferPlan(("build/dist/",), "/var/www/shop", options=options))
    assert caught.value.hint.endswith("write --exclude uploads")


def test_a_pull_is_checked_too():
    options = TransferOptions(delete=True, filters=("--exclude=/var/log/old",))
    with pytest.raises(UsageError) as caught:
        check_excludes(TransferPlan(("/var/log/",), "logs", Direction.PULL, options))
    assert caught.value.hint.endswith("write --exclude old")


def test_a_wildcard_that_the_shell_has_expanded(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "uploads").mkdir()
    (tmp_path / "uploads/b").touch()
    options = TransferOptions(delete=True, filters=("--exclude=uploads/a",))
    with pytest.raises(UsageError, match="would not protect"):
        check_excludes(TransferPlan(("uploads/b", "./"), "/srv/app", options=options))


@pytest.mark.parametrize(
    "line", ["--exclude up --include *.jpg", "--exclude=up --include=*.jpg", "--exclude up a/ b --filter=merge_rules"]
)
def test_a_later_include_is_refused(line):
    with pytest.raises(UsageError, match="would override"):
        check_order(line.split())


@pytest.mark.parametrize(
    "line", ["--include *.jpg --exclude up", "--exclude * --include *.jpg", "--exclude up --filter P_logs"]
)
def test_a_clear_order_is_accepted(line):
    check_order(line.split())
