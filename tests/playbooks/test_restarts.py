"""Which services the scripts of a package restart, and which of them hold work. tests/lab has the real programs."""

import subprocess

import pytest

from gridtui.playbooks.catalogue import shipped

RESTARTS = (shipped() / "roles/updates/files/restarts.sh").read_text()
# What debhelper writes; see its autoscripts postinst-systemd-restart, prerm-systemd-restart and prerm-systemd.
CHOOSE_ACTION = 'if [ -n "$2" ]; then\n_dh_action=restart\nelse\n_dh_action=start\nfi\n'
STOP = "deb-systemd-invoke stop 'app.service' >/dev/null || true\n"


def run(command, text="", facts=""):
    script = f'{RESTARTS}\nservice_facts="$1"\n{command}'
    done = subprocess.run(["sh", "-c", script, "sh", facts], input=text, capture_output=True, text=True, check=True)
    assert not done.stderr
    return done.stdout.splitlines()


@pytest.mark.parametrize(
    ("kind", "script", "restarts"),
    [
        ("postinst", f"{CHOOSE_ACTION}deb-systemd-invoke $_dh_action 'app.service' 'app.socket' >/dev/null", True),
        ("postinst", f"{CHOOSE_ACTION}invoke-rc.d app $_dh_action || exit 1", True),
        ("postinst", f"{CHOOSE_ACTION}invoke-rc.d --skip-systemd-native app $_dh_action || exit 1", False),
        ("postinst", "deb-systemd-invoke start 'app.service' >/dev/null || true", False),
        ("postinst", "deb-systemd-invoke reload-or-try-restart app.service || true", False),
        ("postinst", 'if [ -z "$2" ]; then\nservice app restart\nfi', False),
        ("postinst", 'if [ -z "$2" ]; then\n:\nelse\n/etc/init.d/app restart\nfi', True),
        ("postinst", 'echo "run: systemctl restart app"\n# systemctl restart app', False),
        ("postinst", 'UNIT=app.service\nsystemctl try-restart "$UNIT"', True),
        ("postinst", 'NAME="app"\nsystemctl restart ${NAME}.service', True),
        ("postinst", "NAME=app\nNAME=$(other)\ninvoke-rc.d $NAME restart", False),
        ("postinst", "for unit in web app; do\nsystemctl restart $unit\ndone", True),
        ("postinst", 'bounce() { systemctl restart "$1"; }\nbounce app', True),
        ("postinst", 'bounce() {\n  local unit="$1"\n  invoke-rc.d $unit restart\n}\nbounce app', True),
        ("postinst", 'greet() {\n  echo "$1"\n}\nsystemctl restart $1\ngreet app', False),
        ("prerm", f'if [ -d /run/systemd/system ] && [ "$1" = remove ]; then\n{STOP}fi', False),
        ("prerm", f'if [ "$1" = remove ]; then\n:\nfi\nif [ -d /run/systemd/system ]; then\n{STOP}fi', True),
        ("prerm", f'case "$1" in\nremove|deconfigure)\n{STOP};;\nesac', False),
        ("prerm", f'case "$1" in\nremove|upgrade)\n{STOP};;\nesac', True),
        ("postinst", "systemctl stop app\nsystemctl start app", True),
        ("postun", "systemctl stop app\nsystemctl start app", True),
        ("postun", "if [ $1 -eq 0 ]; then\nsystemctl stop app\nfi", False),
        ("postun", "systemctl try-restart app.service &>/dev/null || :", True),
        ("postun", "/usr/lib/systemd/systemd-update-helper mark-restart-system-units app.service || :", True),
    ],
)
def test_a_script_restarts_a_service(kind, script, restarts):
    words = run("find_restart_commands", f"@script package {kind}\n{script}\n")
    assert bool({"package app", "package app.service"}.intersection(words)) == restarts


@pytest.mark.parametrize(
    ("unit", "kill_mode", "facts", "work"),
    [
        ("slurmd.service", "process", "process 9 - root slurmstepd", "the jobs of Slurm"),
        ("slurmd.service", "process", "resident 9\nprocess 9 - root slurmstepd", ""),
        ("condor.service", "mixed", "process 9 condor.service root condor_starter", "the jobs of HTCondor"),
        ("jupyterhub.service", "control-group", "notebook 9", "the servers of JupyterHub"),
        ("jupyterhub.service", "control-group", "", ""),
        ("cron.service", "process", "process 8 cron.service root cron\nprocess 9 cron.service person python3", ""),
        ("libvirt-guests.service", "control-group", "guest vm libvirt 9 my vm", "the guest my vm"),
        ("libvirtd.service", "process", "guest vm libvirt 9 my vm\nprocess 9 libvirtd.service root qemu", ""),
        ("vm.service", "control-group", "guest vm qemu 9 vm\nprocess 9 vm.service root qemu", "the guest vm"),
    ],
)
def test_a_service_is_busy(unit, kill_mode, facts, work):
    busy = run("list_busy_services", facts=f"unit {unit} simple {kill_mode} no 0\n{facts}")
    assert busy == ([f"{unit} {work}"] if work else [])


DOCKER = "service docker.service 1\n"
DOCKER_AGAIN = "service docker.service 2\n"
RESTARTED = "service - docker.service"
PLAIN = "container docker db policy=no 2026-01-02T03:04:05Z\n"
ALWAYS = PLAIN.replace("=no", "=always")


@pytest.mark.parametrize(
    ("before", "after", "live_restore", "expected"),
    [
        (PLAIN, DOCKER, "false", []),
        (PLAIN, DOCKER_AGAIN, "false", [RESTARTED, "stopped - db"]),
        (PLAIN, "", "false", ["stopped - db"]),
        (PLAIN, DOCKER_AGAIN, "true", [RESTARTED]),
        (ALWAYS, DOCKER_AGAIN, "true", [RESTARTED, "stopped - db"]),
        (ALWAYS, DOCKER_AGAIN + ALWAYS.replace("2026", "2027"), "false", ["container - db", RESTARTED]),
        (PLAIN.replace("db", f"db.1.{'x' * 25}"), DOCKER_AGAIN, "false", [RESTARTED]),
        (ALWAYS.replace("docker", "podman"), DOCKER_AGAIN, "false", [RESTARTED]),
    ],
)
def test_what_has_really_restarted(before, after, live_restore, expected, tmp_path):
    (tmp_path / "starts").write_text(DOCKER + before)
    starts = (shipped() / "roles/updates/files/starts.sh").read_text()
    fakes = f"list_starts() {{ cat; }}\nhas_live_restore() {{ {live_restore}; }}"
    assert run(f"{starts}\n{fakes}\nlist_real_restarts {tmp_path}/starts", after) == expected


def test_the_nightly_hold_for_dnf_leaves_no_trace(tmp_path):
    original = "[base]\n# added by the playbook updates: gridtui-holds\nexcludepkgs = zfs gridtui-holds own\n"
    conf = tmp_path / "automatic.conf"
    conf.write_text(original)
    spare = (shipped() / "roles/updates/files/spare.sh").read_text()

    def hold(packages):
        run(f"{spare}\nDNF_CONF={conf}\nwrite_dnf_hold '{packages}'")
        return conf.read_text()

    assert hold("docker-ce\nhub") == original.replace("holds own", "holds,docker-ce,hub own")
    assert hold("hub") == original.replace("holds own", "holds,hub own")
    assert hold("") == original
