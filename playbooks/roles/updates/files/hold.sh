# shellcheck shell=sh disable=SC3043 # dash, bash and busybox have `local`
# Keeps unattended-upgrades from installing a kernel that would lack NVIDIA's module. The "hold" is a file for apt
# that excludes all kernel images. It exists only while such a kernel is on offer.
#
# The role `updates` installs this script, and apt runs it as root after each download of the package lists. It prints
# a line if that changes what is held. kernels.sh is put in front of it, and defines these functions:
#   needs_module_packages         succeeds if NVIDIA's module comes in a package for each kernel
#   list_kernels_without_module   reads lines `Inst PACKAGE`, and prints the new kernels that would lack the module
set -u
HOLD_FILE=/etc/apt/apt.conf.d/61gridtui-kernel

# Prints `Inst NAME` for the kernel packages that unattended-upgrades would install without the hold.
# Its own code decides, because apt-get knows neither its origins nor its excluded packages.
# Its function try_to_upgrade keeps the packages that it has accepted in a list, which we must supply but do not read.
simulate_automatic_update() {
    /usr/bin/python3 - <<'PYTHON'
import runpy

import apt_pkg

# The program is no module, so run its file to get its classes and functions.
unattended_upgrade = runpy.run_path("/usr/bin/unattended-upgrade")

# Turn off the hold with a pattern that matches no package. clear() would leave an empty one, which matches all.
apt_pkg.config.set("Unattended-Upgrade::Package-Blacklist::gridtui-kernel", "gridtui-nothing$")

# Mark the upgrades in the cache, which is only in memory.
cache = unattended_upgrade["UnattendedUpgradesCache"](rootdir="/")
possible_upgrades = []
for name in cache.keys():
    if name.startswith("linux-") and cache[name].is_upgradable:
        unattended_upgrade["try_to_upgrade"](cache[name], possible_upgrades, cache)

for package in cache.get_changes():
    print("Inst", package.name)
PYTHON
}

# Prints the releases of the kernels to hold. Prints `unknown` if the simulation fails: then no kernel is surely safe.
# A release is like 6.8.0-45-generic. It prints nothing on a node that needs no packages with NVIDIA's module.
choose_held_kernels() {
    local simulation
    needs_module_packages || return 0
    if simulation=$(simulate_automatic_update); then
        printf '%s\n' "$simulation" | list_kernels_without_module
    else
        echo unknown
    fi
}

# Prints a message, and writes it to the system's log.
report() {
    local message="$1"
    echo "gridtui: $message"
    logger -t gridtui-updates "$message" 2>/dev/null || :
}

# Writes the hold, with the held releases in a comment. Fails if it cannot.
# The argument is what choose_held_kernels has printed, on one line. update_hold reads that comment in its next run.
write_hold() {
    local held="$1"
    umask 022
    # apt skips names that end in .bak, so it never reads half a file.
    cat >$HOLD_FILE.bak <<CONF || return 1
// Written for the playbook updates, until the new kernel can be installed with its NVIDIA module.
// held: $held
Unattended-Upgrade::Package-Blacklist::gridtui-kernel "linux-image-(unsigned-)?[0-9]";
CONF
    mv $HOLD_FILE.bak $HOLD_FILE
}

# Writes or removes the hold, and reports that, if the kernels to hold have changed since the last run.
update_hold() {
    local held held_before
    held=$(choose_held_kernels | xargs) # on one line
    held_before=$(sed -n 's|^// held: ||p' $HOLD_FILE 2>/dev/null)
    if [ "$held" = "$held_before" ]; then
        return 0
    fi

    if [ -z "$held" ]; then
        rm -f $HOLD_FILE
        report 'automatic updates install kernels again'
        return 0
    fi

    write_hold "$held" || exit 1
    if [ "$held" = unknown ]; then
        report 'automatic updates hold new kernels: cannot tell whether they would get their NVIDIA module'
    else
        report "automatic updates hold the kernel $held, which would boot without its NVIDIA module"
    fi
}

update_hold
