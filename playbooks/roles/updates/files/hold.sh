# shellcheck shell=sh
# Keeps unattended-upgrades from installing a kernel without NVIDIA's module. Needs kernels.sh.
# apt runs it after each download of the package lists. It prints a line if that changes what is held.
set -u
HOLD=/etc/apt/apt.conf.d/61gridtui-kernel

# Print `Inst NAME` for the kernel packages that unattended-upgrades would install without the hold.
# Its own code decides, because apt-get knows neither its origins nor its excluded packages.
simulate_automatic_update() {
    /usr/bin/python3 - <<'PYTHON'
import runpy

import apt_pkg

tool = runpy.run_path("/usr/bin/unattended-upgrade")
# Not clear(), which leaves an empty pattern that matches every package.
apt_pkg.config.set("Unattended-Upgrade::Package-Blacklist::gridtui-kernel", "gridtui-nothing$")
cache = tool["UnattendedUpgradesCache"](rootdir="/")
possible = []
for name in cache.keys():
    if name.startswith("linux-") and cache[name].is_upgradable:
        tool["try_to_upgrade"](cache[name], possible, cache)
for package in cache.get_changes():
    print("Inst", package.name)
PYTHON
}

# Print the releases to hold. If the simulation fails, no kernel is known to be safe.
choose_held_kernels() {
    needs_module_packages || return 0
    if simulation=$(simulate_automatic_update); then
        printf '%s\n' "$simulation" | list_kernels_without_module
    else
        echo unknown
    fi
}

report() {
    echo "gridtui: $1"
    logger -t gridtui-updates "$1" 2>/dev/null || :
}

held=$(choose_held_kernels | xargs)
held_before=$(sed -n 's|^// held: ||p' $HOLD 2>/dev/null)
[ "$held" != "$held_before" ] || exit 0
if [ -z "$held" ]; then
    rm -f $HOLD
    report 'automatic updates install kernels again'
    exit 0
fi

# apt skips names that end in .bak, so it never reads half a file.
umask 022
cat >$HOLD.bak <<CONF || exit 1
// Written for the playbook updates, until the new kernel can be installed with its NVIDIA module.
// held: $held
Unattended-Upgrade::Package-Blacklist::gridtui-kernel "linux-image-(unsigned-)?[0-9]";
CONF
mv $HOLD.bak $HOLD || exit 1
if [ "$held" = unknown ]; then
    report 'automatic updates hold new kernels: cannot tell whether they would get their NVIDIA module'
else
    report "automatic updates hold the kernel $held, which would boot without its NVIDIA module"
fi
