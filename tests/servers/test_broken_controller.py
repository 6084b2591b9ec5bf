"""`watch` and `check` while their own disk or clock fails. test_alert_walk.py combines these faults at random."""

# ruff: noqa: F401, F811  # fixtures

import pytest

from .controllers import controller
from .test_watch import site

pytestmark = [pytest.mark.slow, pytest.mark.timeout(240)]

DAY = 86400


def switch_first_node(controller, on):
    controller.site.switch(controller.site.names[:1], on)


@pytest.mark.parametrize("fault", ["full", "read-only"])
def test_a_monitor_that_starts_without_storage(controller, fault):
    controller.break_storage(fault)
    controller.start_monitor(output="/dev/full")
    switch_first_node(controller, False)
    controller.wait_for(lambda: controller.count("CRITICAL", "is down"))
    controller.wait_for(lambda: controller.count("WARNING", "cannot store its state"))
    assert "/success" not in controller.http.pings
    controller.repair_storage()
    controller.wait_for(lambda: controller.count("RESOLVED", "cannot store its state"))
    controller.wait_for_heartbeat("success")
    controller.wait_for(lambda: list(controller.state.glob("watch/*")))


def test_a_monitor_whose_state_directory_is_deleted(controller):
    controller.start_monitor()
    controller.wait_for(lambda: list(controller.state.glob("history/*.db-wal")))
    controller.remove_state()
    controller.wait_for(lambda: controller.count("WARNING", "deleted or replaced") == 2)  # the lock and the recording
    controller.wait_for(lambda: list(controller.state.glob("history/*.db")))
    assert "already running" in controller.run("watch", timeout=60).stderr
    (socket,) = controller.state.glob("watch/*")
    socket.unlink()
    controller.wait_for(socket.is_socket)
    assert controller.log.read_text().count("deleted or replaced") == 3


def test_a_silence_ends_on_a_full_disk_or_is_said_to_remain(controller):
    name = controller.site.names[0]
    assert controller.run("silence", name).returncode == 0
    controller.start_monitor()
    controller.break_storage("read-only")
    controller.spare.rename(controller.spare.with_name("gone"))
    done = controller.run("silence", name, "--end")
    assert (done.returncode, f"{name} is still silenced" in done.stderr) == (1, True)
    controller.spare.mkdir()
    controller.break_storage("full")
    done = controller.run("silence", name, "--end")
    assert (done.returncode, "a reboot" in done.stderr) == (0, True)
    switch_first_node(controller, False)
    controller.wait_for(lambda: controller.count("CRITICAL", "is down"))


def test_a_monitor_whose_clock_was_a_day_ahead(controller):
    controller.set_clock(DAY)
    controller.start_monitor()
    controller.set_clock(0)
    for number, on in enumerate((False, True, False), 1):
        switch_first_node(controller, on)
        controller.wait_for(lambda number=number: controller.count("down") == number)
    assert [line.split()[0] for line in controller.lines] == ["CRITICAL", "RESOLVED", "CRITICAL"]


def test_a_monitor_announces_a_damaged_outbox_and_an_inventory_that_it_cannot_load(controller):
    controller.state.mkdir()
    (controller.state / "notifications.json").write_text('{"sch')
    controller.start_monitor()
    controller.wait_for(lambda: controller.count("WARNING", "notifications.json is damaged"))
    assert (controller.state / "notifications.json.damaged").read_text() == '{"sch'
    inventory = controller.site.inventory
    text = inventory.read_text()
    inventory.unlink()
    controller.wait_for(lambda: controller.count("WARNING", "still monitors the previous nodes"))
    inventory.write_text(text)
    controller.wait_for(lambda: controller.count("RESOLVED", "still monitors the previous nodes"))


def test_cron_on_a_full_disk_says_everything_once(controller):
    controller.run("check", "--changed")
    controller.break_storage("full")
    switch_first_node(controller, False)
    runs = [controller.run("check", "--changed") for _ in range(3)]
    assert [("No space" in done.stderr, "down" in done.stdout) for done in runs] == [
        (True, False),
        (False, True),
        (False, False),
    ]
    assert [line.split()[0] for line in controller.lines] == ["WARNING", "CRITICAL"]
    assert controller.http.pings[2:] == ["/start", "/failure"] * 3
    controller.repair_storage()
    done = controller.run("check", "--changed")
    assert (done.returncode, done.stdout, done.stderr) == (2, "", "")
    assert [line.split()[0] for line in controller.lines] == ["WARNING", "CRITICAL", "RESOLVED"]
    assert controller.http.pings[-1] == "/success"


@pytest.mark.parametrize("has_spare_place", [True, False])
def test_an_acknowledgement_whose_end_cannot_be_stored_hides_no_outage(controller, has_spare_place):
    if not has_spare_place:
        controller.spare.rmdir()
    switch_first_node(controller, False)
    controller.run("check", "--notify")
    assert controller.run("ack", controller.site.names[0]).returncode == 0
    controller.break_storage("read-only")
    for on, runs in ((True, 3), (False, 2)):
        switch_first_node(controller, on)
        before = len(controller.lines)
        statuses = [controller.run("check", "--notify").returncode for _ in range(runs)]
    assert statuses[-1] == 2
    assert any(line.startswith("CRITICAL") for line in controller.lines[before:])


def test_a_report_that_cannot_be_written_stops_no_alert(controller):
    switch_first_node(controller, False)
    assert controller.run("check", "--notify", "--output", "/nonexistent/report").returncode == 3
    assert controller.count("CRITICAL", "is down") == 1
    assert controller.http.pings == ["/start", "/failure"]


def test_a_check_through_the_monitor_keeps_its_status_if_its_output_is_lost(controller):
    switch_first_node(controller, False)
    controller.start_monitor()
    controller.wait_for(lambda: controller.count("CRITICAL", "is down"))
    with open("/dev/full", "w") as full:
        assert controller.run("check", "--notify", stdout=full, stderr=full).returncode == 2


def test_cron_says_once_that_it_has_no_inventory(site):
    first, second = (site.program.run("check", "--changed") for _ in range(2))
    assert "no inventory found: only this machine is checked" in first.stderr
    assert second.stderr == ""
