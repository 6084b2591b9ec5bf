# Refresh, plan and install the updates of a node, with apt or dnf. updates.py runs this for `gridtui updates`.
#
# It puts other scripts in front of this one, which define what this file does not:
#   monitor/probes/updates.sh          list_updates, list_installed_rpms. It also runs `set -f`, so that lists of words
#                                      can be used without quotes.
#   kernels.sh of the role `updates`   list_dpkg_packages, list_kernels_without_module, needs_module_packages and
#                                      needs_kmod_packages. They are about NVIDIA's prebuilt kernel modules.
#   reboot.sh of the role `reboot`     as the function ask_reboot_script. With `why`, it prints why the node needs a
#                                      reboot. With `gpu`, the kernel that boots next, if that lacks the GPU's module.
#                                      With `boot`, the running kernel, the newest, and those to which GRUB is pinned.
#   interruptions.sh                   find_spared_packages, print_interruptions, describe_planned_restarts,
#                                      restart_outdated_services, record_starts and describe_real_restarts. Only `plan`
#                                      and $program get it.
#
# Then it calls `main` with one of these. KEEP, WANTED, DRIVERS and UNITS are each one argument with a list of names.
#   list                            print the node's state; needs no root
#   wait                            print each step of a running upgrade until it ends; needs no root
#   refresh                         download the package lists
#   plan KEEP WANTED [full]         simulate an upgrade of the packages WANTED that leaves those in KEEP as they are.
#                                   With `full` it is apt's dist-upgrade, which may remove packages.
#   start KEEP WANTED DRIVERS CONTINUES [full]
#                                   start that upgrade. A change of one of the DRIVERS needs a reboot. CONTINUES is 1 if
#                                   it continues the last upgrade. WANTED also has the packages that it may remove.
#   down                            print the services that upgrades have left stopped or disabled; needs no root. The
#                                   monitor calls this in the stored `program`, so the two may be of different releases
#   blame UNITS                     add the failed units, apart from these, to the last upgrade's outcome
# Replies consist of sections, each of which begins with a line `@NAME`.
#
# `start` stores $program, which is this whole script, and runs it outside the login's session. It leaves in $STATE:
#   owner             the upgrade's process id, the boot, and the start time
#   step              what it is doing
#   outcome           written at its end, with these sections: @status (0 for success), @changes (of packages), @kept
#                     (new versions of edited files), @units (that have failed), @stopped (units), @failure (reasons),
#                     @restarts (of services and containers), @interruptions (what is outdated, or was spared)
#   earlier           the outcome's sections from the upgrade that this one continues
#   blamed, stopped   the units that were down after the upgrade before it
#   containers        the containers that were down after it
#   crashing          the services that crashed after the last upgrade that has ended
#   failed            `failed TIME` if it has failed, for the monitor
#   disabled          the services that it, or an earlier one, has stopped and disabled. Users remove it to accept that
#   wanted            the services that it has stopped, and that were not enabled, but that another unit starts
#   down              those of both files, and the enabled services that it has left stopped, for the monitor
#   log               the package manager's output, for root only
#
# `main` sets `work`, a temporary directory. $work/output has the output of the package manager's latest run.
#
# A kernel's "release" is what `uname -r` prints, such as 6.8.0-45-generic. A new kernel is "held", and not installed,
# if it would lack its NVIDIA module. A package is "spared", and not upgraded, while its scripts would end somebody's
# work. `apt-get -s` only simulates. `grep -vxFf FILE` drops the lines that are in FILE.
# shellcheck disable=SC2016,SC2086,SC2154,SC3043
STATE=/var/lib/gridtui-upgrade

# Patterns for the package manager's output.
LOCKED='Could not get lock|lock was locked by|is locked by another process'
REFRESH_FAILED='^(E: |W: Failed|W: Some index)'
SCRIPT_FAILED='^(error|warning|>>>).*(scriptlet|lua script) failed'
# Matches `NAME VERSION` of kernels and microcode.
NEEDS_REBOOT='^(linux-image-[0-9]|linux-image-unsigned-[0-9]|kernel(-core)? |(intel|amd64)-microcode |microcode_ctl )'
NEEDS_REBOOT="$NEEDS_REBOOT|^(proxmox|pve)-kernel-[0-9][^ ]*-pve"

# Never ask, keep edited configuration files, and remove nothing. Only dnf's own installonly_limit still applies: for a
# new kernel it removes the oldest one that does not run; see dnf.conf(5).
DPKG_OPTIONS='--force-confdef --force-confold'
APT_OPTIONS='-q -o Dpkg::Options::=--force-confdef -o Dpkg::Options::=--force-confold'
APT_OPTIONS="$APT_OPTIONS -o Dpkg::Use-Pty=0 -o APT::Get::AutomaticRemove=0"
DNF_OPTIONS='--setopt=best=0 --setopt=obsoletes=0 --setopt=clean_requirements_on_remove=0 --setopt=*.metadata_expire=-1'
export DEBIAN_FRONTEND=noninteractive APT_LISTCHANGES_FRONTEND=none APT_LISTBUGS_FRONTEND=none UCF_FORCE_CONFFOLD=1
# interruptions.sh runs needrestart by itself. apt's hook reads the first variable, and needrestart the second.
WITHOUT_NEEDRESTART='NEEDRESTART_SUSPEND=1 NEEDRESTART_MODE=l'

# Seconds to wait for another program that holds the package manager's lock.
REFRESH_LOCK_SECONDS=300
INSTALL_LOCK_SECONDS=3600

# --- the state of the node

# Succeed if this node's packages are managed by apt. Otherwise, dnf is used.
uses_apt() {
    [ -s /var/lib/dpkg/status ] && command -v apt-get >/dev/null
}

# Print a word that changes with each boot.
# A container keeps the boot id of its host. So add the time of a file in /run, which each boot empties.
identify_boot() {
    # start_upgrade creates that file.
    echo "$(cat /proc/sys/kernel/random/boot_id)-$(stat -c %Z /run/gridtui-upgrade 2>/dev/null)"
}

# Succeed if an upgrade is running: it has no outcome yet, has started in this boot, and its process exists.
is_upgrade_running() {
    local pid boot
    [ ! -e $STATE/outcome ] || return 1
    [ -r $STATE/owner ] || return 1
    read -r pid boot _ <$STATE/owner || return 1
    [ "$boot" = "$(identify_boot)" ] || return 1
    # Without root, kill says "not permitted" for a process that exists.
    case $(kill -0 "$pid" 2>&1) in
        '' | *permitted*) return 0 ;;
        *) return 1 ;;
    esac
}

# Print the names of the units that have failed, or that wait for an automatic restart.
list_failed_units() {
    # sed removes a marker in front of the name, and the columns after it.
    systemctl list-units --state=failed,auto-restart --all --full --plain --no-legend --no-pager 2>/dev/null |
        sed 's/^[^A-Za-z0-9]* *//; s/ .*//'
}

# Print the names of the services that run, and of the active sockets, timers and path units.
list_running_units() {
    systemctl list-units --type=service,socket,timer,path \
        --state=running,listening,activating,reloading,waiting,elapsed \
        --full --plain --no-legend 2>/dev/null | awk '{ print $1 }'
}

# Copy those units from the input that start at boot. Unlike `list-unit-files`, this also knows instances of templates.
select_enabled_units() {
    # systemctl prints a paragraph for each unit, whose two lines may come in either order.
    xargs -r -d '\n' systemctl show -p Id,UnitFileState -- | awk -v RS='' '/UnitFileState=enabled/' | sed -n 's/^Id=//p'
} 2>/dev/null

# read_boot_state UNIT
# Print whether a unit starts at boot, like `systemctl is-enabled`. But print `removed` if it does not exist.
read_boot_state() {
    local unit="$1"
    case $(systemctl show -p LoadState "$unit") in
        *=not-found) echo removed ;;
        *=masked) echo masked ;;
        *) systemctl is-enabled "$unit" ;;
    esac
} 2>/dev/null

# Copy those units from the input that are disabled. Here and below, that includes masked and removed ones.
select_disabled_units() {
    local unit
    while read -r unit; do
        case $(read_boot_state "$unit") in
            disabled | masked | removed) echo "$unit" ;;
        esac
    done
}

# Copy those units from the input that an active target or service starts, as docker.service starts containerd.service.
select_wanted_units() {
    local unit starters
    while read -r unit; do
        # systemctl prints two lines like `WantedBy=UNIT UNIT`. `is-active` succeeds if any of its units is active.
        starters=$(systemctl show -p WantedBy,RequiredBy "$unit" | tr '= ' '\n' | grep -E '\.(target|service)$')
        if [ -n "$starters" ] && systemctl -q is-active -- $starters; then
            echo "$unit"
        fi
    done
} 2>/dev/null

# Print the services that the last upgrade has stopped, that should run, and that nobody has started since.
list_stopped_services() {
    # sed prints the lines between `@stopped` and `@failure`: the units that the upgrade has stopped.
    sed -n '/^@stopped/,/^@failure/{/^@/!p;}' $STATE/outcome | select_stopped_services $STATE/outcome
} 2>/dev/null

# select_stopped_services FILE
# Copy those units from the input that are stopped, but should run. FILE was written at the upgrade's end.
select_stopped_services() {
    local file="$1" unit
    while read -r unit; do
        if [ "$(systemctl is-active "$unit")" = inactive ] && should_run "$unit" "$file"; then
            echo "$unit"
        fi
    done
} 2>/dev/null

# should_run UNIT FILE
# Succeed if an upgrade has disabled this stopped unit, or if it is enabled or wanted, and has not run since FILE was
# written.
should_run() {
    local unit="$1" file="$2" stopped_at
    if grep -xF -e "$unit" $STATE/disabled | select_disabled_units | grep -q .; then
        return 0
    fi
    case $(read_boot_state "$unit") in
        enabled*) ;;
        disabled | static | generated | indirect | linked*)
            grep -xF -e "$unit" $STATE/wanted | select_wanted_units | grep -q . || return
            ;;
        *) return 1 ;;
    esac
    # During a boot, a unit has a job until it starts.
    if systemctl show -p Job "$unit" | grep -q '^Job=[1-9]'; then
        return 1
    fi
    # systemctl prints `InactiveEnterTimestamp=DATE`. If DATE is empty, `@0` below stands for the year 1970.
    stopped_at=$(TZ=UTC systemctl show -p InactiveEnterTimestamp "$unit" | cut -d = -f 2)
    # If it has stopped after the upgrade's end, it has run in between.
    [ "$(date -d "${stopped_at:-@0}" +%s)" -le "$(stat -c %Y "$file")" ]
}

# Print `down UNIT` for each unit in the file `down` that is still stopped, `disabled UNIT` for each that is still
# disabled, and `wanted UNIT` for each in that file. A disabled one may also be `masked` or `removed`.
# Unlike `outcome`, these files stay while the next upgrade runs, so the monitor's problem stays too.
# Fail if there may be more: systemd does not answer, or an upgrade runs, which also prints `upgrading`.
report_stopped_services() {
    local unit
    if is_upgrade_running; then
        echo upgrading
    fi
    systemctl show -p Version >/dev/null || return
    grep . $STATE/down | select_stopped_services $STATE/down | sed 's/^/down /'
    if [ -r $STATE/disabled ]; then
        select_disabled_units <$STATE/disabled | while read -r unit; do
            printf '%s %s\n' disabled "$unit" "$(read_boot_state "$unit")" "$unit" | uniq
        done
    fi
    if [ -r $STATE/wanted ]; then
        sed 's/^/wanted /' $STATE/wanted
    fi
    ! is_upgrade_running
}

# Print when each service in $work/running has started. The output changes if one of them is restarted.
list_start_times() {
    xargs -r -d '\n' systemctl show -p ExecMainStartTimestampMonotonic -- <"$work/running"
} 2>/dev/null

# Print `UNIT COUNT` for each service in $work/running. COUNT is how often systemd has restarted it automatically.
list_restart_counts() {
    # systemctl prints a paragraph for each unit, whose two lines may come in either order.
    grep '[.]service$' "$work/running" | xargs -r -d '\n' systemctl show -p Id,NRestarts -- | awk -F = '
        $1 == "Id" { unit = $2 }
        $1 == "NRestarts" { count = $2 }
        unit != "" && count != "" {
            print unit, count
            unit = count = ""
        }'
} 2>/dev/null

# Print the services that were steady before the upgrade, and have crashed since its packages were installed.
# systemd restarts them, so they never count as failed. Those that an earlier upgrade has left crashing count as steady.
# $work/counts_before and $work/counts_installed have the output of list_restart_counts at those two moments.
list_crashing_services() {
    sed -n 's/ 0$//p' "$work/counts_before" | grep -vxFf "$work/failed" >"$work/steady"
    cat $STATE/crashing >>"$work/steady"
    {
        list_restart_counts | grep -vxFf "$work/counts_installed" | sed '/ 0$/d; s/ .*//'
        # These wait for their restart.
        systemctl list-units --state=auto-restart --full --plain --no-legend | awk '{ print $1 }'
    } | grep -xFf "$work/steady" | sort -u
} 2>/dev/null

# Print `NAME VERSION` for each installed package. The name of a package for a foreign architecture is like libc6:i386.
list_installed() {
    # With dnf, list_installed_rpms prints the whole answer. The rest of this function is for apt.
    if ! uses_apt && list_installed_rpms; then
        return 0
    fi
    # sed drops removed packages, the node's own architecture, and the first column.
    # So `installed vim:amd64 2:9.0-1` becomes `vim 2:9.0-1`.
    dpkg-query -W -f '${db:Status-Status} ${Package}:${Architecture} ${Version}\n' | sed -n \
        -e '/^config-files /d' \
        -e '/^not-installed /d' \
        -e "s/:\(all\|$(dpkg --print-architecture)\) / /" \
        -e 's/^[^ ]* //p'
}

# --- list, wait and blame

# Print when the last upgrade has started, and then its current step or its outcome. Print nothing if there was none.
describe_last_upgrade() {
    [ -r $STATE/owner ] || return 0
    echo @started
    cut -d ' ' -f 3 $STATE/owner
    if is_upgrade_running; then
        echo @running
        cat $STATE/step
    else
        cat $STATE/outcome
    fi
} 2>/dev/null

# With apt, print the new kernels that wait for their NVIDIA module. With dnf, print `@kmod` if that module is prebuilt.
describe_held_kernels() {
    local release
    if ! uses_apt; then
        if needs_kmod_packages; then
            echo @kmod
        fi
        return 0
    fi

    needs_module_packages || return 0
    echo @held_kernels
    apt-get -s -q upgrade --with-new-pkgs | list_kernels_without_module
    # Add those that automatic updates have held back (hold.sh of the role `updates`), unless they are installed by now.
    # That file has a comment `// held: RELEASE RELEASE ...`.
    sed -n 's|^// held: ||p' /etc/apt/apt.conf.d/61gridtui-kernel | tr ' ' '\n' | while read -r release; do
        if ! list_dpkg_packages | grep -qxE "linux-image-(unsigned-)?$release"; then
            echo "$release"
        fi
    done
} 2>/dev/null

# Print the packages that automatic updates hold for running work. spare.sh of the role `updates` writes these files.
list_held_at_night() {
    # The list itself outlasts an undo of that role.
    if [ -e /etc/apt/apt.conf.d/62gridtui-work ] || grep -q gridtui-holds /etc/dnf/automatic.conf; then
        cut -d ' ' -f 1 /run/gridtui-held-packages
    fi
} 2>/dev/null

# Print the reply to `list`: the last upgrade, the units that are down, why the node needs a reboot, the kernel that
# would boot without its GPU, the held kernels, the packages that automatic updates hold, and the pending updates.
describe_node() {
    describe_last_upgrade
    echo @failing
    list_failed_units
    list_stopped_services
    echo @reboot
    ask_reboot_script why 2>/dev/null
    echo @no_gpu
    ask_reboot_script gpu 2>/dev/null
    describe_held_kernels
    echo @held_at_night
    list_held_at_night
    list_updates all
}

# Print `step TEXT` for each new step of the running upgrade, and return when that upgrade has ended.
wait_for_upgrade() {
    local last_step='' step
    while is_upgrade_running; do
        step=$(cat $STATE/step)
        if [ "$step" != "$last_step" ]; then
            echo "step $step"
        else
            # Any write ends this script when the controller has gone.
            echo
        fi
        last_step=$step
        sleep 1
    done
}

# blame_upgrade KNOWN_UNITS
# Record the units that have failed as caused by the last upgrade, so that the next run of `gridtui updates` stops too.
# KNOWN_UNITS had failed before, and are left out. If there was no upgrade, first create the files of a successful one.
blame_upgrade() {
    local known_units="$1"
    umask 022
    if [ ! -e $STATE/outcome ]; then
        # The owner is `PID BOOT START_TIME`. This upgrade has no process and no boot.
        mkdir -p $STATE &&
            echo "0 - $(date +%s)" >$STATE/owner &&
            printf '@status\n0\n' >$STATE/outcome
    fi
    {
        echo @units || return
        # awk copies the names that are not among the words of `known`.
        list_failed_units | awk -v known=" $known_units " '!index(known, " " $0 " ")'
    } >>$STATE/outcome
}

# --- running the package manager

# set_step TEXT
# Record what the upgrade is doing. It does nothing outside run_upgrade, which sets `is_detached`.
set_step() {
    local text="$1"
    [ -n "$is_detached" ] || return 0
    echo "$text" >$STATE/step.new || return
    mv $STATE/step.new $STATE/step
}

# retry_locked SECONDS COMMAND...
# Run the command, and repeat it for up to SECONDS while it fails because another program holds the package lock.
# Return its last status. Its output is in $work/output.
retry_locked() {
    local seconds="$1" deadline status holder
    shift
    deadline=$(($(date +%s) + seconds))
    while true; do
        set_step installing
        "$@" >"$work/output" 2>&1
        status=$?
        if [ $status = 0 ]; then
            return 0
        fi
        if ! grep -qE "^(E|dpkg): .*($LOCKED)" "$work/output" || [ "$(date +%s)" -gt $deadline ]; then
            return $status
        fi

        # For example: `, which process 812 (apt-get) holds`.
        holder=$(sed -n 's/.*It is held by \(process .*\)/, which \1 holds/p' "$work/output" | sed q)
        set_step "waiting for the package lock$holder"
        sleep 3
    done
}

# Download dnf's package lists. If a source fails, print a line that begins with `Error:`.
refresh_dnf_lists() {
    # Forbid skipping a source at first, so that its failure shows.
    if ! dnf -q -y makecache --refresh --setopt=*.skip_if_unavailable=0 2>&1; then
        echo 'Error: dnf makecache failed'
        # Refresh at least the sources that can be reached.
        dnf -q -y makecache --refresh --setopt=*.skip_if_unavailable=1 2>&1
    fi
    return 0
}

# Download apt's package lists, and record the time. If a source fails, print lines that begin with `E:`.
refresh_apt_lists() {
    # A source that cannot be reached is only a warning for apt, so also look at its output.
    if retry_locked $REFRESH_LOCK_SECONDS apt-get -q update && ! grep -qE "$REFRESH_FAILED" "$work/output"; then
        : >/var/lib/apt/lists/gridtui-refreshed
        return
    fi
    # Print apt's reasons, with its warnings (W:) turned into errors (E:). The last grep fails if it has given none.
    if ! grep -E "$REFRESH_FAILED" "$work/output" | sed 's/^W:/E:/' | grep .; then
        echo 'E: apt-get update failed'
    fi
}

# Download the package lists, and print the errors.
refresh_lists() {
    if uses_apt; then
        refresh_apt_lists
    else
        refresh_dnf_lists
    fi
}

# --- planning

# pin_packages only|except NAMES
# Write a file of apt_preferences(5) to $work/pins, which freezes installed packages at their current version: `only`
# those in NAMES, or all `except` those. The priority 1001 wins over any newer version.
# The file also forbids the kernels in `held_kernels`, with the priority -1, and includes the node's own preferences.
pin_packages() {
    local mode="$1" names="$2" release
    list_installed | awk -v mode="$mode" -v names=" $names " '
        {
            is_named = index(names, " " $1 " ") > 0
            is_frozen = (mode == "only") ? is_named : !is_named
            if (is_frozen) printf "Package: %s\nPin: version %s\nPin-Priority: 1001\n\n", $1, $2
        }' >"$work/pins"

    for release in $held_kernels; do
        printf 'Package: linux-image-%s linux-image-unsigned-%s\n' "$release" "$release"
        printf 'Pin: version *\nPin-Priority: -1\n\n'
    done >>"$work/pins"
    if [ -f /etc/apt/preferences ]; then
        cat /etc/apt/preferences >>"$work/pins"
    fi
}

# drop_words WORDS UNWANTED
# Print the WORDS that are not among the UNWANTED, on one line.
drop_words() {
    local words="$1" unwanted="$2" word
    for word in $words; do
        case " $unwanted " in
            *" $word "*) ;;
            *) printf '%s ' "$word" ;;
        esac
    done
}

# choose_arguments KEEP WANTED
# Set `arguments` to the package manager's arguments that upgrade WANTED but not KEEP, or to '' if it has nothing to do.
# Set `held_kernels` to the releases that are left out, because they would lack their NVIDIA module.
# Reads `is_full`, and `spared`, the packages that find_spared_packages says to leave out.
# Fails if a simulation fails, whose output is then in $work/output.
choose_arguments() {
    local keep="$1" wanted="$2"
    arguments=''
    held_kernels=''
    wanted=$(drop_words "$wanted" "$spared")
    if ! uses_apt; then
        choose_dnf_arguments "$keep $spared" "$wanted"
        return 0
    fi
    if [ -n "$is_full" ]; then
        choose_full_upgrade "$keep $spared" "$wanted"
        return
    fi
    # Only a node that gets NVIDIA's module from a package for each kernel needs more than a plain upgrade.
    # The argument '' means that no package is to be removed.
    if ! needs_module_packages; then
        choose_apt_arguments "$keep" "$wanted" ''
        return
    fi
    # If no package has to stay as it is, first try an upgrade that also replaces the driver.
    if [ -z "$keep" ] && choose_driver_replacement "$wanted"; then
        return 0
    fi

    # Simulate the plain upgrade. If it brings kernels without their module, plan again. The second call has the same
    # arguments, but leaves those kernels out, because it reads `held_kernels`.
    choose_apt_arguments "$keep" "$wanted" '' || return
    [ -n "$arguments" ] || return 0
    apt-get -s $arguments >"$work/output" 2>&1 || return
    held_kernels=$(list_kernels_without_module <"$work/output")
    if [ -n "$held_kernels" ]; then
        choose_apt_arguments "$keep" "$wanted" ''
    fi
}

# choose_dnf_arguments KEEP WANTED
# Set `arguments` for dnf, unless WANTED is empty.
choose_dnf_arguments() {
    local keep="$1" wanted="$2" exclusions='' name
    [ -n "$wanted" ] || return 0
    for name in $keep; do
        exclusions="$exclusions --exclude=$name"
    done
    arguments="$DNF_OPTIONS $exclusions upgrade $wanted"
}

# choose_apt_arguments KEEP WANTED REMOVALS
# Set `arguments` for apt-get, or to '' if it has nothing to do. Fails if a simulation fails.
# REMOVALS are the packages to remove, each with a `-` at its end, as apt-get takes them.
#
# A simulation (-s) prints `Inst NAME ...` for each package that it would install or upgrade.
# The arguments refer to $work/pins, which this writes. Kernels in `held_kernels` are left out.
choose_apt_arguments() {
    local keep="$1" wanted="$2" removals="$3" options possible needed
    arguments=''
    options="$APT_OPTIONS --fix-broken -o Dir::Etc::Preferences=$work/pins"
    if [ -z "$removals" ]; then
        options="$options --no-remove"
    fi

    # `upgrade` knows which of the wanted packages are possible without a removal.
    pin_packages only "$keep $spared"
    apt-get -s $options upgrade --with-new-pkgs $removals >"$work/output" 2>&1 || return
    possible=$(awk -v wanted=" $wanted " '$1 == "Inst" && index(wanted, " " $2 " ") { print $2 }' "$work/output")

    # `install` knows what else these packages need.
    apt-get -s $options --only-upgrade install $possible $removals >"$work/output" 2>&1 || return
    needed=$(awk '$1 == "Inst" { printf "%s ", $2 }' "$work/output")

    # The real run is an `upgrade` with all others frozen. `install` would mark each package as manually installed.
    pin_packages except "$needed"
    if [ -n "$needed" ]; then
        arguments="$options upgrade --with-new-pkgs $removals"
    fi
}

# choose_full_upgrade KEEP WANTED
# Set `arguments` for a dist-upgrade, or to '' if it has nothing to do. Proxmox supports no other kind, because its
# packages replace each other; see "System Software Updates" in its manual.
# Fails if the simulation fails, or would remove a package that must stay. The reason is then in $work/output.
choose_full_upgrade() {
    local keep="$1" wanted="$2" options name
    [ -n "$wanted" ] || return 0
    options="$APT_OPTIONS --fix-broken -o Dir::Etc::Preferences=$work/pins"
    pin_packages except "$wanted"
    apt-get -s $options dist-upgrade >"$work/output" 2>&1 || return

    # shellcheck disable=SC2013 # names of packages are single words
    for name in $(awk '$1 == "Remv" { print $2 }' "$work/output"); do
        explain_forbidden_removal "$name" "$keep" "$wanted"
    done >"$work/refusal"
    if [ -s "$work/refusal" ]; then
        cat "$work/refusal" >"$work/output"
        return 1
    fi
    if grep -qE '^(Inst|Remv) ' "$work/output"; then
        arguments="$options dist-upgrade"
    fi
}

# explain_forbidden_removal PACKAGE KEEP WANTED
# Print an error if a full upgrade must not remove this package.
explain_forbidden_removal() {
    local name="$1" keep="$2" wanted="$3"
    if [ -z "$(drop_words "$name" "$PROXMOX_PACKAGES")" ]; then
        echo "E: it would remove $name; fix: use the repositories of Proxmox and of Debian for the same release"
    elif [ -z "$(drop_words "$name" "$keep")" ]; then
        echo "E: it would remove $name, which is in use; fix: run apt full-upgrade on the node when it is free"
    elif [ -n "$is_detached" ] && [ -n "$(drop_words "$name" "$wanted")" ]; then
        echo "E: it would remove $name, which the plan has not said"
    fi
}

# choose_driver_replacement WANTED
# Set `arguments` for an upgrade of NVIDIA's driver that removes Ubuntu's modules for earlier kernels. Those modules
# need the old driver, so the new one cannot come while they stay.
# Fails unless that upgrade brings the new driver and a complete kernel, and removes nothing else.
choose_driver_replacement() {
    local wanted="$1" removals
    # Find the modules that a full upgrade would remove, such as linux-modules-nvidia-550-6.8.0-45-generic.
    # The simulation prints `Remv NAME ...` for each. A `-` after the name tells apt-get to remove the package.
    removals=$(apt-get -s $APT_OPTIONS dist-upgrade 2>/dev/null | awk '
        $1 == "Remv" && $2 ~ /^linux-modules-nvidia-[0-9].*-[0-9]+[.][0-9]+[.][0-9]+-[0-9]+-/ { printf "%s- ", $2 }')
    [ -n "$removals" ] || return 1

    choose_apt_arguments '' "$wanted" "$removals" || return 1
    [ -n "$arguments" ] || return 1

    apt-get -s $arguments >"$work/output" 2>&1 || return 1
    [ -z "$(list_kernels_without_module <"$work/output")" ] || return 1
    is_complete_replacement "$removals"
}

# is_complete_replacement REMOVALS
# Succeed if the simulation in $work/output upgrades NVIDIA's driver, installs a module, and removes only REMOVALS.
#
# A module pulls in its kernel's image. That image must come with the kernel's metapackage, because only the metapackage
# also brings the drivers for networks and disks.
is_complete_replacement() {
    local removals="$1"
    # The lines are `Remv NAME ...` and `Inst NAME [OLD_VERSION] (NEW_VERSION ...)`. A new package has no old version.
    awk -v removals=" $removals" '
        $1 == "Remv" && !index(removals, " " $2 "- ") { removes_more = 1 }
        $1 != "Inst" { next }
        $2 ~ /^nvidia-kernel-common-/ && substr($3, 1, 1) == "[" { upgrades_driver = 1 }
        $2 ~ /^linux-modules-nvidia-[0-9]/ { has_module = 1 }
        $2 ~ /^linux-image-/ {
            if ($2 ~ /^linux-image-(unsigned-)?[0-9]/) has_image = 1
            else has_metapackage = 1
        }
        END {
            is_complete = upgrades_driver && has_module && !removes_more && (has_metapackage || !has_image)
            exit !is_complete
        }' "$work/output"
}

# Simulate the package manager's run with `arguments`, and succeed if it would work. The output is in $work/output.
simulate_upgrade() {
    if uses_apt; then
        apt-get -s $arguments >"$work/output" 2>&1
    else
        # With --assumeno, dnf's status does not tell whether it has found a plan.
        dnf --assumeno $arguments >"$work/output" 2>&1
        grep -qE '^(Transaction Summary|Nothing to do)' "$work/output"
    fi
}

# print_simulation KEEP WANTED
# Print the output of a simulated upgrade, as the section `plan`, or as `refused` if it has failed.
# Print nothing if there is nothing to do. Sets `held_kernels`.
print_simulation() {
    local keep="$1" wanted="$2"
    if ! choose_arguments "$keep" "$wanted"; then
        echo @refused
    elif [ -z "$arguments" ]; then
        return 0
    elif simulate_upgrade; then
        echo @plan
    else
        echo @refused
    fi
    cat "$work/output"
}

# Print the names of the installed packages that the simulation in $work/output changes. dnf's new ones come too.
list_planned_packages() {
    if uses_apt; then
        awk '($1 == "Inst" || $1 == "Remv") && $3 ~ /^[[]/ { printf "%s ", $2 }' "$work/output"
    else
        # The rows of dnf's table begin with one space. Those below a title such as `Skipping packages with broken
        # dependencies:` do not change.
        awk '
            /^[A-Z]/ { is_change = /^(Upgrading|Installing|Removing).*:$/ }
            /^ [A-Za-z0-9]/ && is_change { printf "%s ", $1 }' "$work/output"
    fi
}

# list_waiting_packages KEEP WANTED PLANNED
# Print the packages that wait for a spared one: those that would change besides the PLANNED if none were spared.
# This runs in a subshell, to keep the variables of the real plan. It overwrites $work/output.
list_waiting_packages() (
    keep=$1
    wanted=$2
    others="$3 $spared"
    spared=''
    choose_arguments "$keep" "$wanted" || return 0
    if [ -n "$arguments" ] && simulate_upgrade; then
        drop_words "$(list_planned_packages)" "$others" | tr ' ' '\n'
    fi
)

# Print the KiB that are free in /boot, and those that the running kernel takes there with its initramfs.
measure_boot() {
    local release
    release=$(uname -r)
    [ -e "/boot/vmlinuz-$release" ] || return 0
    df -Pk /boot | awk 'NR == 2 { print $4 }'
    find /boot -maxdepth 1 -type f \( -name "*-$release" -o -name "*-$release.img" \) -exec du -k {} + |
        awk '{ total += $1 } END { print total + 0 }'
} 2>/dev/null

# print_plan KEEP WANTED
# Print the reply to `plan`: the simulation, what it interrupts and spares, the packages that wait for spared ones, the
# room in /boot, the kernels that it leaves out, the kernel that boots next, and the installed packages of kernels and
# of NVIDIA's modules.
print_plan() {
    local keep="$1" wanted="$2" planned=''
    find_spared_packages
    print_simulation "$keep" "$wanted"
    if [ -n "$arguments" ]; then
        planned=$(list_planned_packages)
    fi
    echo @interruptions
    print_interruptions work "$wanted"
    if [ -n "$planned" ]; then
        describe_planned_restarts "$planned"
    fi
    echo @waiting
    if [ -n "$(print_interruptions work "$wanted")" ]; then
        list_waiting_packages "$keep" "$wanted" "$planned"
    fi
    echo @boot_space
    measure_boot
    printf '@held_kernels\n%s\n' "$held_kernels"
    ask_reboot_script boot 2>/dev/null
    echo @kernel_packages
    if uses_apt && needs_module_packages; then
        list_dpkg_packages | grep -E '^linux-(image|modules-nvidia)-'
    fi
    echo @end
}

# --- starting an upgrade

# refuse_upgrade MESSAGE
# Print why the upgrade cannot start, and exit.
refuse_upgrade() {
    echo "$1" >&2
    exit 1
}

# carry_over_outcome CONTINUES
# Before the last upgrade's outcome is deleted, save what the next upgrade needs of it in files of its own.
# CONTINUES is 1 if the next upgrade continues the last one, and so must also report its changes. Otherwise it is empty,
# and `earlier` is emptied.
carry_over_outcome() {
    local continues="$1"
    if [ -n "$continues" ]; then
        # Print the sections from `changes` up to, but without, `units`.
        sed -n '/^@units/q; /^@changes/,$p' $STATE/outcome
    fi >$STATE/earlier

    # Units that went down with an earlier upgrade count against this one, too.
    if [ -e $STATE/outcome ]; then
        sed -n '/^@units/,/^@stopped/p' $STATE/outcome >$STATE/blamed || return
        sed -n '/^@interruptions/,$s/^stopped - //p' $STATE/outcome >$STATE/containers || return
        list_stopped_services >$STATE/stopped
    fi
}

# Wait until the upgrade has written the file `owner`. Exit if that takes 30 seconds.
wait_for_start() {
    local attempts=0
    until [ -s $STATE/owner ]; do
        attempts=$((attempts + 1))
        if [ $attempts -ge 300 ]; then
            refuse_upgrade "the upgrade did not start; see $STATE/log"
        fi
        sleep 0.1
    done
}

# start_upgrade KEEP WANTED DRIVERS CONTINUES
# Start run_upgrade in a session of its own, so that it survives the login, and return once it runs. Exits on failure.
# Reads `is_full`, and `program`, the text of this whole script, which updates.py sets.
start_upgrade() {
    local keep="$1" wanted="$2" drivers="$3" continues="$4" in_scope=''
    umask 022
    mkdir -p $STATE || exit
    # Descriptor 9 locks the log until this script ends, so that only one upgrade can start at a time.
    # With `command`, a failed redirection is an ordinary failure in every shell.
    command exec 9>>$STATE/log || exit
    chmod 600 $STATE/log || exit
    flock 9
    if is_upgrade_running; then
        refuse_upgrade 'another upgrade is running'
    fi

    printf '%s\nmain "$@"\n' "$program" >$STATE/program || refuse_upgrade "cannot write to $STATE; is its disk full?"
    carry_over_outcome "$continues"
    rm -f $STATE/owner $STATE/outcome
    echo installing >$STATE/step || exit
    : >$STATE/log || exit
    # The monitor asks `down` only while this file is not empty, and must learn that an upgrade runs.
    [ -s $STATE/down ] || echo >$STATE/down
    # identify_boot reads the time of this file.
    : >/run/gridtui-upgrade || exit

    # If systemd allows it, run in a scope, outside the login's unit. Unlike a service, a scope is not restarted by
    # needrestart, the program that restarts services after an upgrade.
    if systemd-run --quiet --scope true 2>/dev/null; then
        in_scope="systemd-run --quiet --scope --unit=gridtui-upgrade-$$"
    fi
    setsid $in_scope /bin/sh $STATE/program upgrade "$keep" "$wanted" "$drivers" "$is_full" \
        >/dev/null 2>>$STATE/log 9>&- &
    wait_for_start
}

# --- the upgrade itself

# Run the package manager with `arguments`, and succeed if it has installed everything. The output is in $work/output.
run_package_manager() {
    if uses_apt; then
        retry_locked $INSTALL_LOCK_SECONDS env $WITHOUT_NEEDRESTART apt-get -y $arguments
    else
        # dnf is not repeated (0 seconds). retry_locked only records the step and captures the output.
        retry_locked 0 env $WITHOUT_NEEDRESTART dnf -y $arguments || return
        # Once a package's files are in place, its failed script is only a warning for dnf.
        ! grep -qE "$SCRIPT_FAILED" "$work/output"
    fi
}

# Download the packages for `arguments`, once the package lock is free. The installation reports any failure.
download_packages() {
    if uses_apt; then
        retry_locked $INSTALL_LOCK_SECONDS apt-get -y --download-only $arguments
    else
        retry_locked 0 dnf -y $arguments --downloadonly
    fi
}

# install_updates KEEP WANTED
# Finish an interrupted run of dpkg, and upgrade WANTED but not KEEP. Append the output to the log.
# Return the upgrade's status, or that of the repair if there is nothing to upgrade.
install_updates() {
    local keep="$1" wanted="$2" repair_status=0 status
    # Either command prints something if dpkg has left work undone.
    if uses_apt && [ -n "$(dpkg --audit)$(ls /var/lib/dpkg/updates)" ]; then
        # Go on even if a package's script fails again, because a newer version may still repair it.
        retry_locked $INSTALL_LOCK_SECONDS dpkg $DPKG_OPTIONS --configure -a
        repair_status=$?
        cat "$work/output" >>$STATE/log
    fi

    find_spared_packages
    # This sets `arguments`, which is empty if there is nothing to upgrade.
    choose_arguments "$keep" "$wanted"
    status=$?
    # Work may begin during a long download. So if the upgrade restarts anything, download first, and then look again.
    if [ $status = 0 ] && [ -n "$arguments" ] && [ -n "$(print_interruptions service "$wanted")" ]; then
        download_packages
        find_spared_packages
        choose_arguments "$keep" "$wanted"
        status=$?
    fi
    if [ $status = 0 ]; then
        [ -n "$arguments" ] || return $repair_status
        run_package_manager
        status=$?
    fi
    cat "$work/output" >>$STATE/log
    return $status
}

# Put back the edited configuration files that rpm has replaced, and name the package's versions FILE.rpmnew.
# rpm replaces an edited file unless its package says `noreplace`. It then logs `warning: FILE saved as FILE.rpmsave`.
restore_edited_files() {
    local file
    sed -n 's/^.*warning: \(\/.*\) saved as \/.*\.rpmsave$/\1/p' $STATE/log | while read -r file; do
        if [ -e "$file" ]; then
            mv "$file" "$file.rpmnew" && mv "$file.rpmsave" "$file"
        fi
    done
}

# Print the new versions of edited configuration files, which the upgrade has put beside those files.
list_kept_files() {
    local file
    # dpkg logs `Configuration file 'FILE'`, and rpm logs `warning: FILE created as FILE.rpmnew`, or `saved as`.
    sed -n \
        -e "s/^Configuration file '\(.*\)'$/\1.dpkg-dist/p" \
        -e 's/^.*warning: \(\/.*\) \(created\|saved\) as \/.*\.rpm[a-z]*$/\1.rpmnew/p' \
        $STATE/log | while read -r file; do
        if [ -e "$file" ]; then
            printf '%s\n' "$file"
        fi
    done
    # Debian's ucf has its own suffix. $STATE/program is as old as this upgrade.
    find /etc -xdev -name '*.ucf-dist' -cnewer $STATE/program
}

# Read the log, and print up to two lines, the better one first: dpkg's first error about a package, with its cause, and
# the first error of any other kind before that. The second line is printed by END, which also runs after `exit`.
# The cause is `last_words`: the line before dpkg's error, unless that line only reports progress. For example:
#   cannot create /var/lib/app                                   the last words of the package's script
#   dpkg: error processing package app (--configure):
#    installed app package post-installation script subprocess returned error exit status 1
find_failure() {
    awk '
        # The last words of a failed script come just before this line. The next line has only its exit status.
        /^dpkg: error processing/ {
            getline detail
            sub(/^ */, "", detail)
            print $0, (last_words == "" ? detail : last_words)
            exit
        }
        /^(dpkg: error|E: |[Ee]rror)/ && first_error == "" {
            first_error = $0
            # After a colon, the error continues on the next line.
            if ($0 ~ /:$/ && (getline) > 0) first_error = first_error $0
        }
        {
            is_progress = $0 ~ /^(Setting up|Preparing|Unpacking|Installing|Processing|Selecting|.Reading| )/
            last_words = is_progress ? "" : $0
        }
        END { print first_error }'
}

# Read the output of dnf 4 or 5, and print the first line that matches $SCRIPT_FAILED, without its prefix such as
# `error:`. Append `last_words`: the last line that the failed script itself has printed, which usually is the cause.
find_script_failure() {
    # dnf 5 puts `>>>` in front of the lines about scripts.
    awk -v failed="$SCRIPT_FAILED" '
        $0 ~ failed {
            sub(/^(error:|warning:|>>>( .RPM.)?) */, "")
            print $0 (last_words == "" ? "" : ": " last_words)
            exit
        }
        # Another script begins, or its output does.
        /^>>> (Running|Scriptlet output)/ {
            last_words = ""
            next
        }
        {
            text = $0
            # In a line of progress, such as `  Running scriptlet: app-2-1.noarch  1/2`, a script may write after 1/2.
            if (text ~ /^  [A-Z][a-z ]*: /) {
                last_words = ""
                sub(/^.* [0-9]+[/][0-9]+/, "", text)
            }
            sub(/^>>> */, "", text)
            # What is left, unless it is blank, may be the output of a script.
            if (text ~ /[^ ]/) last_words = text
        }'
}

# Print the units in $work/running that no longer run, apart from those that start on demand and stop by themselves.
list_ended_units() {
    local unit
    # grep prints the lines of the file that are not in its input. A unit starts on demand if D-Bus or another unit,
    # such as a socket, starts it. Docker has a socket too, but never stops by itself, and its containers need it.
    list_running_units | grep -vxFf - "$work/running" | while read -r unit; do
        if [ "$unit" = docker.service ]; then
            echo "$unit"
        elif ! systemctl show -p Type,TriggeredBy "$unit" | grep -qE '^(Type=dbus|TriggeredBy=.)'; then
            echo "$unit"
        fi
    done
}

# Write the node's state before the upgrade to $work: its packages (`before`), and its `failed`, `running` and `enabled`
# units. Units that went down with an earlier upgrade count as healthy, so that this upgrade is blamed for them too.
record_state_before() {
    list_installed >"$work/before"
    # `blamed` and `stopped` list the units that an earlier upgrade has left failed or stopped. `: >>` creates each
    # file if it is missing.
    : >>$STATE/blamed
    list_failed_units | grep -vxFf $STATE/blamed >"$work/failed"
    : >>$STATE/stopped

    list_running_units >"$work/all"
    # Those that an earlier upgrade has disabled count as enabled.
    : >>$STATE/disabled
    cat "$work/all" $STATE/stopped | select_enabled_units | sort -u - $STATE/disabled >"$work/enabled"
    # Timers, path units and instances such as user@0.service come and go by themselves, unless they are enabled.
    {
        grep -vE '@|\.(timer|path)$' "$work/all"
        grep -xFf "$work/enabled" "$work/all"
    } | sort -u - $STATE/stopped >"$work/running"
    list_restart_counts >"$work/counts_before"
}

# Print `NAME OLD NEW` for each package that has changed since $work/before. A version that does not exist is `-`.
# rpm keeps several versions of a kernel. The last one counts as the package's, and an earlier one can only be removed.
list_changed_packages() {
    # awk first reads $work/before (NR == FNR), and then the current list. Both have lines `NAME VERSION`.
    list_installed | awk '
        NR == FNR {
            if ($1 in old && old[$1] "" != $2 "") earlier[$1 " " old[$1]] = 1
            old[$1] = $2
            next
        }
        {
            new[$1] = $2
            delete earlier[$0]
        }
        END {
            for (name_and_version in earlier) print name_and_version, "-"
            for (name in new) {
                # Appending "" compares them as text: as numbers, 1.1 and 1.10 would be equal.
                if (new[name] "" != old[name] "") print name, (old[name] == "" ? "-" : old[name]), new[name]
            }
            for (name in old) {
                if (!(name in new)) print name, old[name], "-"
            }
        }' "$work/before" - | sort
}

# changes_need_reboot DRIVERS
# Succeed if the packages in $work/changes include a kernel, microcode or one of the DRIVERS.
changes_need_reboot() {
    local drivers="$1"
    if grep -qE "$NEEDS_REBOOT" "$work/changes"; then
        return 0
    fi
    awk -v drivers=" $drivers " '
        index(drivers, " " $1 " ") { has_driver = 1 }
        END { exit !has_driver }' "$work/changes"
}

# watch_services START_TIMES
# Wait, so that services which the upgrade has broken have time to fail. Wait longer if any service was restarted,
# or has crashed after the last upgrade.
# START_TIMES is the output of list_start_times before the upgrade.
watch_services() {
    local start_times="$1"
    # A new service may fail at once.
    sleep 2
    if [ "$start_times" != "$(list_start_times)" ] || [ -s $STATE/crashing ]; then
        set_step 'watching the restarted services' || return
        sleep 20
        await_health_checks
    fi
}

# Wait up to two minutes until the health checks of Docker's containers have a result. By default, a bad one takes 90 s.
await_health_checks() {
    local deadline=$(($(date +%s) + 120))
    while [ "$(date +%s)" -lt $deadline ] && systemctl -q is-active docker.service; do
        timeout 20 docker ps -q --filter health=starting | grep -q . || return 0
        sleep 5
    done
} 2>/dev/null

# print_failure DISABLED_UNITS
# Print the reasons for a failed upgrade, the most precise one first. Only the first line counts.
# DISABLED_UNITS names the units that were enabled and running before the upgrade, and now are neither.
print_failure() {
    local disabled_units="$1"
    # grep drops empty lines.
    { find_script_failure <$STATE/log && find_failure <$STATE/log; } | grep .
    if [ -n "$disabled_units" ]; then
        echo "an upgrade has stopped and disabled $disabled_units"
    fi
    if [ -s "$work/crashing" ]; then
        echo "crashed after the upgrade: $(xargs -d '\n' <"$work/crashing")"
    fi
    if grep -q '^stopped ' "$work/restarts"; then
        echo 'it has stopped containers'
    fi
}

# write_outcome STATUS DISABLED_UNITS
# Write the file `outcome`, which ends the upgrade. It appears atomically. The other facts come from the files in $work.
# STATUS is 0 if the upgrade has succeeded. DISABLED_UNITS is for print_failure. This also restores edited files.
write_outcome() {
    local status="$1" disabled_units="$2"
    {
        cat $STATE/earlier
        printf '@status\n%s\n@changes\n' "$status"
        cat "$work/changes"
        # This echo also tests the disk. If that is full, do not rename any configuration files.
        if echo @kept; then
            restore_edited_files
            list_kept_files
        fi
        # An upgrade that continues this one keeps the sections up to here.
        echo @restarts
        grep -E '^(service|container) ' "$work/restarts"
        echo @units
        list_failed_units | grep -vxFf "$work/failed"
        echo @stopped
        cat "$work/ended"
        echo @failure
        if [ "$status" != 0 ]; then
            print_failure "$disabled_units"
        fi
        echo @interruptions
        grep -vE '^(service|container) ' "$work/restarts"
    } >$STATE/outcome.new
    mv $STATE/outcome.new $STATE/outcome
}

# Write the files `disabled`, `wanted` and `down` from $work/disabled and $work/ended. Each appears atomically.
record_stopped_services() {
    : >>$STATE/disabled
    sort -u "$work/disabled" $STATE/disabled | select_disabled_units >$STATE/disabled.new &&
        mv $STATE/disabled.new $STATE/disabled
    grep -vxFf "$work/enabled" "$work/ended" | select_wanted_units >$STATE/wanted.new &&
        mv $STATE/wanted.new $STATE/wanted
    # shellcheck disable=SC2094
    select_stopped_services "$work/ended" <"$work/ended" | sort -u - $STATE/disabled >$STATE/down.new &&
        mv $STATE/down.new $STATE/down
}

# run_upgrade KEEP WANTED DRIVERS
# Install the updates, see what has changed, and write the outcome. This is the process that start_upgrade starts.
run_upgrade() {
    local keep="$1" wanted="$2" drivers="$3" status start_times disabled_units follower
    trap '' HUP
    # This lets set_step record the steps.
    is_detached=1
    echo "$$ $(identify_boot) $(date +%s)" >$STATE/owner.new && mv $STATE/owner.new $STATE/owner
    record_state_before
    record_starts
    start_times=$(list_start_times)
    follow_containers &
    follower=$!

    install_updates "$keep" "$wanted"
    status=$?

    set_step 'reading the versions back'
    list_changed_packages >"$work/changes"
    # Like apt's hook, restart nothing after a failure.
    if [ $status = 0 ] && [ -s "$work/changes" ]; then
        restart_outdated_services >>$STATE/log
    fi
    # Debian and Red Hat leave no sign of a needed reboot that every login can read. So create the file that Ubuntu
    # uses.
    if changes_need_reboot "$drivers"; then
        : >>/run/reboot-required
    fi

    kill $follower 2>/dev/null
    list_restart_counts >"$work/counts_installed"
    watch_services "$start_times"
    list_crashing_services >"$work/crashing"
    cat "$work/crashing" >$STATE/crashing
    list_ended_units >"$work/ended"
    {
        print_interruptions work "$wanted"
        describe_real_restarts
        # Containers that went down with an earlier upgrade count against this one, too.
        : >>$STATE/containers
        select_stopped_containers <$STATE/containers | sed 's/^/stopped - /'
    } >"$work/restarts"
    # The upgrade has failed if containers have not come back, or services crash.
    if [ $status = 0 ] && grep -q '^stopped ' "$work/restarts"; then
        status=1
    fi
    if [ $status = 0 ] && [ -s "$work/crashing" ]; then
        status=1
    fi
    if [ $status = 0 ]; then
        rm -f $STATE/failed
    else
        echo "failed $(date +%s)" >$STATE/failed
    fi

    # It has also failed if a unit that was enabled and running is now disabled and stopped. Another upgrade would not
    # repair that, so the monitor learns of it from the file `down`, and not from `failed`.
    # grep keeps only the units that are also in its file. xargs joins their names into one line.
    grep -xFf "$work/enabled" "$work/ended" | select_disabled_units >"$work/disabled"
    disabled_units=$(xargs -d '\n' <"$work/disabled")
    if [ $status = 0 ] && [ -n "$disabled_units" ]; then
        status=1
    fi
    record_stopped_services
    write_outcome $status "$disabled_units"
}

# Set `work` to a new directory, which is removed when this script ends. /run has room even if the disk is full.
create_work_directory() {
    work=$(mktemp -d /run/gridtui-upgrade.XXXXXX) || exit
    trap 'rm -rf "$work"' EXIT
}

# main VERB ARGUMENT...
# Do what the head of this file says. Only start_upgrade uses the verb `upgrade`.
main() {
    is_detached=''
    cd / || exit
    case $1 in
        list) describe_node ;;
        down) report_stopped_services ;;
        wait) wait_for_upgrade ;;
        start)
            is_full=${6-}
            start_upgrade "$2" "$3" "$4" "$5"
            ;;
        blame) blame_upgrade "$2" ;;
        refresh)
            create_work_directory
            refresh_lists
            ;;
        plan)
            create_work_directory
            is_full=${4-}
            print_plan "$2" "$3"
            ;;
        upgrade)
            create_work_directory
            is_full=$5
            run_upgrade "$2" "$3" "$4"
            ;;
    esac
}
