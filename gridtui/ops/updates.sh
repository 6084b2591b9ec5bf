# Refreshes, plans and installs updates. It follows monitor/probes/updates.sh and kernels.sh of the role `updates`.
# `main` is called with these arguments:
#
#   list | wait                  need no root; `wait` prints each step of a running upgrade until it ends
#   refresh
#   plan KEEP WANTED             upgrade the packages WANTED, and leave those in KEEP as they are; both are lists of words
#   start KEEP WANTED DRIVERS [1]   a change of one of the DRIVERS needs a reboot; 1 continues the last upgrade
#   blame UNITS                  add the failed units, apart from these, to the outcome
#
# `start` stores $program, which is this whole script, and runs it outside the login's session. It leaves in $STATE:
#   owner     its process id, the boot, and the start time
#   step      what it is doing
#   outcome   the sections that `run_upgrade` writes at its end
#   blamed, stopped   the units that were down after the upgrade before it
#   failed    `failed TIME` if it has failed, for the monitor
#   log       the package manager's output, for root only
# shellcheck disable=SC2016,SC2086,SC2154,SC3043
STATE=/var/lib/gridtui-upgrade
LOCKED='Could not get lock|lock was locked by|is locked by another process'
NEEDS_REBOOT='^(linux-image-[0-9]|linux-image-unsigned-[0-9]|kernel(-core)? |(intel|amd64)-microcode |microcode_ctl )'
SCRIPT_FAILED='^(error|warning|>>>).*(scriptlet|lua script) failed'
DPKG_OPTIONS='--force-confdef --force-confold'
APT_OPTIONS='-q -o Dpkg::Options::=--force-confdef -o Dpkg::Options::=--force-confold -o Dpkg::Use-Pty=0 -o APT::Get::AutomaticRemove=0'
DNF_OPTIONS='--setopt=best=0 --setopt=obsoletes=0 --setopt=installonly_limit=0 --setopt=*.metadata_expire=-1'
export DEBIAN_FRONTEND=noninteractive APT_LISTCHANGES_FRONTEND=none APT_LISTBUGS_FRONTEND=none UCF_FORCE_CONFFOLD=1

uses_apt() { [ -s /var/lib/dpkg/status ] && command -v apt-get >/dev/null; }

# A container keeps the boot id of its host.
identify_boot() { echo "$(cat /proc/sys/kernel/random/boot_id)-$(stat -c %Z /run/gridtui-upgrade 2>/dev/null)"; }

is_running() {
    local pid boot
    [ ! -e $STATE/outcome ] && [ -r $STATE/owner ] && read -r pid boot _ <$STATE/owner && [ "$boot" = "$(identify_boot)" ] || return
    case $(kill -0 "$pid" 2>&1) in '' | *permitted*) ;; *) return 1 ;; esac
}

list_failed_units() {
    systemctl list-units --state=failed,auto-restart --all --full --plain --no-legend --no-pager 2>/dev/null | sed 's/^[^A-Za-z0-9]* *//; s/ .*//'
}

list_running_services() {
    systemctl list-units --type=service,socket --state=running,listening,activating,reloading --full --plain --no-legend 2>/dev/null | awk '$1 !~ /@/ { print $1 }'
}

# Enabled services that the last upgrade has stopped, and that nobody has started since.
list_stopped_services() {
    sed -n '/^@stopped/,/^@failure/{/^@/!p;}' $STATE/outcome | while read -r unit; do
        [ "$(systemctl is-enabled "$unit") $(systemctl is-active "$unit")" = 'enabled inactive' ] || continue
        since=$(TZ=UTC systemctl show -p InactiveEnterTimestamp "$unit" | cut -d = -f 2)
        [ "$(date -d "${since:-@0}" +%s)" -gt "$(stat -c %Y $STATE/outcome)" ] || echo "$unit"
    done
} 2>/dev/null

list_start_times() {
    xargs -r systemctl show -p ExecMainStartTimestampMonotonic -- <"$work/running"
} 2>/dev/null

list_installed() {
    uses_apt || { list_installed_rpms && return; }
    dpkg-query -W -f '${db:Status-Status} ${Package}:${Architecture} ${Version}\n' |
        sed -n "/^config-files /d; /^not-installed /d; s/:\(all\|$(dpkg --print-architecture)\) / /; s/^[^ ]* //p"
}

describe_last() {
    [ -r $STATE/owner ] || return 0
    echo @started && cut -d ' ' -f 3 $STATE/owner
    if is_running; then echo @running && cat $STATE/step; else cat $STATE/outcome; fi
} 2>/dev/null

blame_upgrade() {
    umask 022
    [ -e $STATE/outcome ] || { mkdir -p $STATE && echo "0 - $(date +%s)" >$STATE/owner && printf '@status\n0\n' >$STATE/outcome; }
    { echo @units && list_failed_units | awk -v known=" $1 " '!index(known, " " $0 " ")'; } >>$STATE/outcome
}

wait_for_upgrade() {
    local last='' step
    while is_running; do
        step=$(cat $STATE/step)
        if [ "$step" != "$last" ]; then echo "step $step"; else echo; fi # a write ends this loop when the controller has gone
        last=$step
        sleep 1
    done
}

set_step() { [ -z "$is_detached" ] || { echo "$1" >$STATE/step.new && mv $STATE/step.new $STATE/step; }; }

# retry_locked SECONDS COMMAND...: run it again while another program holds a lock. Its output ends in $work/output.
retry_locked() {
    local deadline=$(($(date +%s) + $1)) status holder
    shift
    while :; do
        set_step installing
        "$@" >"$work/output" 2>&1 && status=0 || status=$?
        if [ $status = 0 ] || ! grep -qE "^(E|dpkg): .*($LOCKED)" "$work/output" || [ "$(date +%s)" -gt $deadline ]; then return $status; fi
        holder=$(sed -n 's/.*It is held by \(process .*\)/, which \1 holds/p' "$work/output" | sed q)
        set_step "waiting for the package lock$holder"
        sleep 3
    done
}

refresh_lists() {
    if ! uses_apt; then
        # The second run refreshes the sources that can be reached.
        dnf -q -y makecache --refresh --setopt=*.skip_if_unavailable=0 2>&1 ||
            { echo 'Error: dnf makecache failed' && dnf -q -y makecache --refresh --setopt=*.skip_if_unavailable=1 2>&1; }
        return 0
    fi
    # A source that cannot be reached is only a warning for apt.
    if retry_locked 300 apt-get -q update && ! grep -qE '^(E: |W: Failed|W: Some index)' "$work/output"; then
        : >/var/lib/apt/lists/gridtui-refreshed
    else
        grep -E '^(E: |W: Failed|W: Some index)' "$work/output" | sed 's/^W:/E:/' | grep . || echo 'E: apt-get update failed'
    fi
}

# pin_packages 1|0 NAMES: let apt keep these installed packages as they are, or all others. It never installs the $held_kernels.
pin_packages() {
    local release
    list_installed | awk -v inside="$1" -v names=" $2 " '(index(names, " " $1 " ") > 0) == inside {
        printf "Package: %s\nPin: version %s\nPin-Priority: 1001\n\n", $1, $2 }' >"$work/pins"
    for release in $held_kernels; do
        printf 'Package: linux-image-%s linux-image-unsigned-%s\nPin: version *\nPin-Priority: -1\n\n' "$release" "$release"
    done >>"$work/pins"
    [ ! -f /etc/apt/preferences ] || cat /etc/apt/preferences >>"$work/pins"
}

# choose_arguments KEEP WANTED: set $arguments for the package manager, or leave it empty if it has nothing to do.
# $held_kernels gets the releases that are left out, because they would lack their NVIDIA module.
choose_arguments() {
    local name
    arguments=''
    held_kernels=''
    if ! uses_apt; then
        [ -z "$2" ] || arguments="$DNF_OPTIONS $(for name in $1; do echo "--exclude=$name"; done) upgrade $2"
        return 0
    fi
    if ! needs_module_packages; then
        choose_apt_arguments "$1" "$2" ''
        return
    fi
    if [ -z "$1" ] && choose_driver_replacement "$2"; then
        return 0
    fi
    choose_apt_arguments "$1" "$2" '' || return
    [ -n "$arguments" ] || return 0
    apt-get -s $arguments >"$work/output" 2>&1 || return
    held_kernels=$(list_kernels_without_module <"$work/output")
    [ -z "$held_kernels" ] || choose_apt_arguments "$1" "$2" ''
}

# choose_apt_arguments KEEP WANTED REMOVALS. Each of the REMOVALS is a name with a `-` at its end, as apt-get takes it.
choose_apt_arguments() {
    local options names
    arguments=''
    options="$APT_OPTIONS --fix-broken -o Dir::Etc::Preferences=$work/pins"
    [ -n "$3" ] || options="$options --no-remove"
    # `upgrade` knows what is possible without a removal, and `install` what these packages need.
    pin_packages 1 "$1"
    apt-get -s $options upgrade --with-new-pkgs $3 >"$work/output" 2>&1 || return
    names=$(awk -v wanted=" $2 " '$1 == "Inst" && index(wanted, " " $2 " ") { print $2 }' "$work/output")
    apt-get -s $options --only-upgrade install $names $3 >"$work/output" 2>&1 || return
    names=$(awk '$1 == "Inst" { printf "%s ", $2 }' "$work/output")
    # Not `install`, which would mark each package as manually installed.
    pin_packages 0 "$names"
    [ -z "$names" ] || arguments="$options upgrade --with-new-pkgs $3"
}

# choose_driver_replacement WANTED: Ubuntu's modules for earlier kernels need the old driver, so a new one must remove them.
# Fails unless that brings the new driver and a complete kernel, and removes nothing else.
choose_driver_replacement() {
    local removals
    removals=$(apt-get -s $APT_OPTIONS dist-upgrade 2>/dev/null |
        awk '$1 == "Remv" && $2 ~ /^linux-modules-nvidia-[0-9].*-[0-9]+[.][0-9]+[.][0-9]+-[0-9]+-/ { printf "%s- ", $2 }')
    [ -n "$removals" ] || return 1
    choose_apt_arguments '' "$1" "$removals" || return 1
    [ -n "$arguments" ] || return 1
    apt-get -s $arguments >"$work/output" 2>&1 || return 1
    [ -z "$(list_kernels_without_module <"$work/output")" ] || return 1
    # A module pulls in its kernel's image. Only the kernel's metapackage also brings the drivers for networks and disks.
    awk -v removals=" $removals" '
        $1 == "Remv" && !index(removals, " " $2 "- ") { removes_more = 1 }
        $1 != "Inst" { next }
        $2 ~ /^nvidia-kernel-common-/ && $3 ~ /^[[]/ { upgrades_driver = 1 }
        $2 ~ /^linux-modules-nvidia-[0-9]/ { has_module = 1 }
        $2 ~ /^linux-image-(unsigned-)?[0-9]/ { has_image = 1; next }
        $2 ~ /^linux-image-/ { has_metapackage = 1 }
        END { exit !(upgrades_driver && has_module && !removes_more && (has_metapackage || !has_image)) }' "$work/output"
}

# Print the kernels that wait for their NVIDIA module, and whether dnf's kernels depend on a prebuilt one.
describe_kernels() {
    local release
    if ! uses_apt; then
        ! needs_kmod_packages || echo @kmod
        return 0
    fi
    needs_module_packages || return 0
    echo @held_kernels
    apt-get -s -q upgrade --with-new-pkgs | list_kernels_without_module
    sed -n 's|^// held: ||p' /etc/apt/apt.conf.d/61gridtui-kernel | tr ' ' '\n' | while read -r release; do
        list_dpkg_packages | grep -qxE "linux-image-(unsigned-)?$release" || echo "$release"
    done
} 2>/dev/null

describe_node() {
    describe_last
    echo @failing
    list_failed_units
    list_stopped_services
    echo @reboot
    ask_reboot_script why 2>/dev/null
    echo @no_gpu
    ask_reboot_script gpu 2>/dev/null
    describe_kernels
    list_updates all
}

print_plan() {
    if ! choose_arguments "$1" "$2"; then
        echo @refused
    elif [ -z "$arguments" ]; then
        return 0
    elif uses_apt; then
        if apt-get -s $arguments >"$work/output" 2>&1; then echo @plan; else echo @refused; fi
    else
        dnf --assumeno $arguments >"$work/output" 2>&1
        if grep -qE '^(Transaction Summary|Nothing to do)' "$work/output"; then echo @plan; else echo @refused; fi
    fi
    cat "$work/output"
}

start_upgrade() {
    local scope='' count=0
    umask 022
    mkdir -p $STATE && command exec 9>>$STATE/log && chmod 600 $STATE/log || exit
    flock 9
    ! is_running || { echo 'another upgrade is running' >&2 && exit 1; }
    printf '%s\nmain "$@"\n' "$program" >$STATE/program || { echo "cannot write to $STATE; is its disk full?" >&2 && exit 1; }
    { [ -z "$4" ] || sed -n '/^@units/q; /^@changes/,$p' $STATE/outcome; } >$STATE/earlier
    # Units that went down with an earlier upgrade count against this one, too.
    [ ! -e $STATE/outcome ] || { sed -n '/^@units/,/^@stopped/p' $STATE/outcome >$STATE/blamed && list_stopped_services >$STATE/stopped; }
    rm -f $STATE/owner $STATE/outcome
    echo installing >$STATE/step && : >$STATE/log && : >/run/gridtui-upgrade || exit
    # Unlike a service, a scope is not restarted by needrestart.
    if systemd-run --quiet --scope true 2>/dev/null; then scope="systemd-run --quiet --scope --unit=gridtui-upgrade-$$"; fi
    setsid $scope /bin/sh $STATE/program upgrade "$1" "$2" "$3" >/dev/null 2>>$STATE/log 9>&- &
    until [ -s $STATE/owner ]; do
        [ $((count += 1)) -lt 300 ] || { echo "the upgrade did not start; see $STATE/log" >&2 && exit 1; }
        sleep 0.1
    done
}

install_updates() {
    if uses_apt && [ "$(dpkg --audit)$(ls /var/lib/dpkg/updates)" ]; then
        # If a script fails again, a newer version may still repair it.
        retry_locked 3600 dpkg $DPKG_OPTIONS --configure -a && repaired=0 || repaired=$?
        cat "$work/output" >>$STATE/log
    fi
    choose_arguments "$1" "$2" && if [ -z "$arguments" ]; then
        return "${repaired:-0}"
    elif uses_apt; then
        retry_locked 3600 apt-get -y $arguments
    else
        # Once a package's files are in place, its failed script is only a warning for dnf.
        retry_locked 0 dnf -y $arguments && ! grep -qE "$SCRIPT_FAILED" "$work/output"
    fi
    set -- $?
    cat "$work/output" >>$STATE/log
    return "$1"
}

# rpm replaces an edited file unless its package says `noreplace`.
list_kept_files() {
    local file
    sed -n 's/^.*warning: \(\/.*\) saved as \/.*\.rpmsave$/\1/p' $STATE/log | while read -r file; do
        [ ! -e "$file" ] || { mv "$file" "$file.rpmnew" && mv "$file.rpmsave" "$file"; }
    done
    sed -n "s/^Configuration file '\(.*\)'$/\1.dpkg-dist/p; s/^.*warning: \(\/.*\) \(created\|saved\) as \/.*\.rpm[a-z]*$/\1.rpmnew/p" $STATE/log |
        while read -r file; do [ ! -e "$file" ] || printf '%s\n' "$file"; done
    find /etc -xdev -name '*.ucf-dist' -cnewer $STATE/program
}

# A failed script's last words come just before dpkg's error.
find_failure() {
    awk '/^dpkg: error processing/ { getline detail; sub(/^ */, "", detail); print $0, (words == "" ? detail : words); exit }
        /^(dpkg: error|E: |[Ee]rror)/ && first == "" { first = $0; if (/:$/ && (getline) > 0) first = first $0 }
        { words = /^(Setting up|Preparing|Unpacking|Installing|Processing|Selecting|.Reading| )/ ? "" : $0 }
        END { print first }'
}

# Print the first error of an rpm package's script with its last words, from the output of dnf 4 or 5.
find_script_failure() {
    awk -v failed="$SCRIPT_FAILED" '
        $0 ~ failed {
            sub(/^(error:|warning:|>>>( .RPM.)?) */, "")
            print $0 (words == "" ? "" : ": " words)
            exit
        }
        /^>>> (Running|Scriptlet output)/ { words = ""; next }
        /^  [A-Z][a-z ]*: / { words = ""; sub(/^.* [0-9]+[/][0-9]+/, "") } # a script may write on the line of the progress
        { sub(/^>>> */, "") }
        /[^ ]/ { words = $0 }'
}

# Print the units that ran before the upgrade, but no longer do. Some start on demand, and stop by themselves.
list_ended_units() {
    local unit
    list_running_services | grep -vxFf - "$work/running" | while read -r unit; do
        systemctl show -p Type,TriggeredBy "$unit" | grep -qE '^(Type=dbus|TriggeredBy=.)' || echo "$unit"
    done
}

# list_unit_files STATE
list_unit_files() {
    systemctl list-unit-files --type=service,socket --state="$1" --no-legend --no-pager 2>/dev/null | awk '{ print $1 }'
}

# run_upgrade KEEP WANTED DRIVERS
run_upgrade() {
    local status starts disabled
    trap '' HUP
    is_detached=1
    echo "$$ $(identify_boot) $(date +%s)" >$STATE/owner.new && mv $STATE/owner.new $STATE/owner
    list_installed >"$work/before"
    : >>$STATE/blamed && list_failed_units | grep -vxFf $STATE/blamed >"$work/units"
    : >>$STATE/stopped && list_running_services | sort -u - $STATE/stopped >"$work/running"
    list_unit_files enabled >"$work/enabled"
    starts=$(list_start_times)
    install_updates "$1" "$2"
    status=$?
    set_step 'reading the versions back'
    list_installed | awk 'NR == FNR { old[$1] = $2; next } { new[$1] = $2 }
        END { for (name in new) if (new[name] "" != old[name] "") print name, (old[name] == "" ? "-" : old[name]), new[name]
              for (name in old) if (!(name in new)) print name, old[name], "-" }' "$work/before" - | sort >"$work/changes"
    # Debian and Red Hat leave no sign that every login can read.
    if grep -qE "$NEEDS_REBOOT" "$work/changes" || awk -v drivers=" $3 " 'index(drivers, " " $1 " ") { found = 1 } END { exit !found }' "$work/changes"; then
        : >>/run/reboot-required
    fi
    sleep 2 # a new service may fail at once
    [ "$starts" = "$(list_start_times)" ] || { set_step 'watching the restarted services' && sleep 20; }
    list_ended_units >"$work/ended"
    disabled=$(list_unit_files disabled | grep -xFf "$work/enabled" | grep -xFf "$work/ended" | xargs)
    [ $status != 0 ] || [ -z "$disabled" ] || status=1
    if [ $status = 0 ]; then
        rm -f $STATE/failed
    else
        echo "failed $(date +%s)" >$STATE/failed
    fi
    {
        cat $STATE/earlier
        printf '@status\n%s\n@changes\n' $status && cat "$work/changes"
        echo @kept && list_kept_files
        echo @units && list_failed_units | grep -vxFf "$work/units"
        echo @stopped && cat "$work/ended"
        echo @failure
        if [ $status != 0 ]; then # only the first line counts
            { find_script_failure <$STATE/log && find_failure <$STATE/log; } | grep .
            [ -z "$disabled" ] || echo "it has stopped and disabled $disabled"
        fi
    } >$STATE/outcome.new
    mv $STATE/outcome.new $STATE/outcome
}

main() {
    is_detached=''
    cd / || exit
    case $1 in
    list) describe_node; return ;;
    wait) wait_for_upgrade; return ;;
    start) start_upgrade "$2" "$3" "$4" "$5"; return ;;
    blame) blame_upgrade "$2"; return ;;
    esac
    # /run has room even if the disk is full.
    work=$(mktemp -d /run/gridtui-upgrade.XXXXXX) || exit
    trap 'rm -rf "$work"' EXIT
    case $1 in
    refresh) refresh_lists ;;
    plan)
        print_plan "$2" "$3"
        printf '@held_kernels\n%s\n' "$held_kernels"
        ask_reboot_script boot 2>/dev/null
        echo @kernel_packages
        if uses_apt && needs_module_packages; then
            list_dpkg_packages | grep -E '^linux-(image|modules-nvidia)-'
        fi
        echo @end
        ;;
    upgrade) run_upgrade "$2" "$3" "$4" ;;
    esac
}
