# Finds out whether this node needs a reboot, what a reboot would risk, and whether the node is well after one.
# The role `reboot` runs it, and so do `gridtui updates` and the report of what a reboot would lose. They may send it
# without its comment lines and indentation. Only the command `window` changes anything.
#
#   look                   print all that the role needs before a reboot; see describe_node
#   mark                   print a text that differs after each boot
#   why                    print why the node wants a reboot, or nothing
#   gpu                    print the kernel that boots next, if it lacks the module for the GPU
#   boot                   print the running kernel, the newest, and those to which GRUB is pinned
#   well UNITS             succeed if the node has booted and nothing has failed but UNITS; else say what is wrong
#   window MINUTES USERS   for the timer of the role `updates`: reboot in MINUTES if the node wants it. With USERS 1,
#                          even if the node is in use. This needs list_uses of uses.sh
#
# A kernel's "release" is what `uname -r` prints, such as 6.8.0-45-generic. GRUB is "pinned" to a kernel if it boots
# that one even when a newer one is installed.
set -u
LC_ALL=C
export LC_ALL

# Copies the last line of the input.
select_last_line() {
    sed -n '$p'
}

# ---- the current boot

# Prints when process 1 has started, in clock ticks since the kernel's boot.
read_init_start() {
    # That is the 20th field after `PID (NAME) `; see proc_pid_stat(5).
    sed 's/.*) //' /proc/1/stat | cut -d' ' -f20
}

# Prints when the kernel has booted, in seconds since 1970.
read_kernel_start() {
    sed -n 's/^btime //p' /proc/stat
}

# Prints a text that differs after each boot.
# The boot id is not enough: when a container reboots, its kernel goes on, and only its process 1 is new.
print_boot_mark() {
    echo "$(cat /proc/sys/kernel/random/boot_id)-$(read_init_start)"
}

# Prints the names of the systemd units that have failed, sorted.
list_failed_units() {
    [ -d /run/systemd/system ] || return 0
    # sed removes the symbol in front of a unit, and the columns after its name.
    systemctl list-units --state=failed --all --full --plain --no-legend --no-pager |
        sed 's/^[^A-Za-z0-9]* *//; s/ .*//' |
        sort
}

# ---- whether a reboot is needed

# Prints why the node wants a reboot, or nothing if it does not.
explain_reboot() {
    if [ -e /run/reboot-required ] || [ -e /var/run/reboot-required ]; then
        echo "requested by the system (/run/reboot-required)"
    elif command -v rpm >/dev/null && [ ! -e /etc/debian_version ]; then
        # `needs-restarting -r` is the test of Red Hat's systems. Go by its text, because the exit status 1 also means
        # an error. With any other text, the program is missing or has failed.
        case $(needs-restarting -r 2>/dev/null) in
            *'Reboot is required'*) echo "required by updates (needs-restarting -r)" ;;
            *'Reboot should not be necessary'*) ;;
            *) explain_updates_since_boot ;;
        esac
    fi
}

# Prints a reason to reboot if rpm has updated a core package since the boot. For nodes without needs-restarting.
explain_updates_since_boot() {
    local booted_at
    # When process 1 has started, in seconds since 1970.
    booted_at=$(($(read_kernel_start) + $(read_init_start) / $(getconf CLK_TCK)))

    # rpm prints `TIME NAME` for each of these packages, and awk reports the first that is newer than the boot.
    # For a missing package, rpm prints a sentence, which counts as the time 0. A time in the future is ignored.
    rpm -q --qf '%{INSTALLTIME} %{NAME}\n' \
        kernel kernel-core kernel-rt kernel-uek kernel-default linux-firmware microcode_ctl \
        glibc systemd dbus dbus-broker |
        awk -v booted_at="$booted_at" -v now="$(date +%s)" '
            { installed_at = $1 + 0 }
            installed_at > booted_at && installed_at <= now {
                print $2 " was updated after the last boot"
                exit
            }
        '
}

# ---- what could keep the node from coming back

# asks_for_passphrase NAME DEVICE KEY_FILE OPTIONS
# Succeeds if the boot waits for a passphrase because of the line of crypttab(5) with these four fields.
asks_for_passphrase() {
    local name="$1"
    local device="$2"
    local key_file="$3"
    local options="$4"
    case $name in
        '' | '#'*) return 1 ;; # an empty line, or a comment
    esac
    case ,$options, in
        *,noauto,* | *,nofail,* | *,headless* | *,tpm2-device=*) return 1 ;; # the boot does not wait for a person
    esac
    # Return if a script or a file supplies the key. Otherwise go on with the tests below.
    case $options:$key_file in
        *keyscript=*decrypt_keyctl*) ;; # this script asks for a passphrase
        *keyscript=*) return 1 ;;       # other scripts get the key by themselves
        *: | *:none | *:-) ;;           # KEY_FILE is empty, `none` or `-`
        *) return 1 ;;                  # KEY_FILE is a path
    esac
    if [ -e "/etc/cryptsetup-keys.d/$name.key" ]; then
        return 1 # systemd finds this key file by itself
    fi

    case $device in
        *=*) device=$(findfs "$device" 2>/dev/null) || : ;; # as in UUID=...
    esac
    # Clevis and systemd's TPM support unlock the device by themselves. They leave a token in its header.
    ! cryptsetup luksDump "$device" 2>/dev/null | grep -qE 'clevis|systemd-tpm2'
}

# Prints the names of the encrypted devices and ZFS datasets for which the boot will ask for a passphrase.
list_prompting_devices() {
    local name device key_file options
    if [ -r /etc/crypttab ]; then
        # If the last line lacks its line break, `read` fails, but has still set the variables.
        while read -r name device key_file options || [ -n "$name" ]; do
            if asks_for_passphrase "$name" "$device" "$key_file" "$options"; then
                echo "$name"
            fi
            # Make sure that this name cannot keep the loop going when the next `read` fails.
            name=''
        done </etc/crypttab
    fi
    # zfs prints `DATASET KEY_LOCATION`. sed prints the datasets whose location is `prompt`.
    zfs get -H -o name,value keylocation 2>/dev/null | sed -n 's/[[:space:]]prompt$//p'
}

# Prints the packages that dpkg has begun to install, but has not configured.
list_broken_packages() {
    # dpkg prints `STATE PACKAGE`. sed prints the packages in a state such as half-installed or triggers-pending.
    # shellcheck disable=SC2016 # a format of dpkg
    dpkg-query -W -f '${db:Status-Status} ${Package}\n' 2>/dev/null |
        sed -nE 's/^(half-[a-z]*|unpacked|triggers-[a-z]*) //p'
}

# ---- which kernel boots next
# An "entry" of GRUB's menu is named by its title, its id or its number. In a submenu, it is `SUBMENU>ENTRY`.

# Prints the releases of the installed kernels, the newest last. Prints nothing in a container.
list_kernels() {
    local releases release
    # A kernel is the file /boot/vmlinuz-RELEASE. sort -V sorts by version. One without modules does not count.
    releases=$(find /boot/ -maxdepth 1 -name 'vmlinuz-[1-9]*' 2>/dev/null | sed 's|.*/vmlinuz-||' | sort -V)
    for release in $releases; do
        if [ -d "/lib/modules/$release" ]; then
            echo "$release"
        fi
    done
}

# Prints GRUB's menu, or nothing. On some nodes only root can read it.
read_grub_menu() {
    cat /boot/grub/grub.cfg /boot/grub2/grub.cfg 2>/dev/null
}

# Prints a variable that GRUB has stored: next_entry (for the next boot only), or saved_entry.
read_grub_variable() {
    local name="$1"
    cat /boot/grub/grubenv /boot/grub2/grubenv 2>/dev/null | sed -n "s/^$name=//p"
}

# Prints the default entry of the current menu: the last `set default=ENTRY` that is not about next_entry.
read_menu_default() {
    read_grub_menu | sed -n '/next_entry/d; s/^[[:space:]]*set default=//p' | select_last_line
}

# Prints the default entry that the menu gets when it is generated again, as for the next new kernel.
# It is a subshell, because it turns on file patterns, which `gridtui updates` has turned off.
read_configured_default() (
    set +f
    cat /etc/default/grub /etc/default/grub.d/*.cfg 2>/dev/null | sed -n 's/^GRUB_DEFAULT=//p' | select_last_line
)

# Prints the path of the kernel that an entry of GRUB's menu boots.
# An example of the argument is `1>2`: the third entry of the submenu that is second in the menu.
# Prints nothing for the entry with the id gnulinux-simple-..., because that one always boots the newest kernel.
# The menu consists of blocks `menuentry 'TITLE' ... { linux PATH ... }`, some inside `submenu ... { }`.
find_entry_image() {
    local entry="$1"
    read_grub_menu | awk -v entry="$entry" '
        # Does the current line open the block with this name? A name is a position, counted from 0, or a title or
        # an id. \047 is a single quote.
        function is_named(name, position) {
            if (name ~ /^[0-9]+$/) return name + 0 == position
            return index($0, "\047" name "\047") || index($0, "\"" name "\"") || index($0, "--id " name " ")
        }

        # names[N] is the name to look for at depth N. is_chosen[N] says whether the block that is open at depth N
        # has that name, and so do all blocks around it.
        BEGIN {
            entry_depth = split(entry, names, ">")
            depth = 0
            is_chosen[0] = 1
        }
        $1 == "menuentry" || $1 == "submenu" {
            depth++
            # blocks_seen[N] counts the blocks at depth N within the current outer block.
            position = blocks_seen[depth]++
            blocks_seen[depth + 1] = 0

            has_wanted_name = (depth <= entry_depth && is_named(names[depth], position))
            always_boots_newest = ($0 ~ /gnulinux-simple-/)
            is_chosen[depth] = is_chosen[depth - 1] && has_wanted_name && !always_boots_newest
        }
        $1 == "}" && depth > 0 { depth-- }
        # The line `linux PATH ...` of the chosen entry. The command may also be linux16 or linuxefi.
        $1 ~ /^linux/ && depth == entry_depth && is_chosen[depth] { print $2 }
    '
}

# find_pinned_kernel ENTRY
# Prints the release of the kernel to which this entry pins GRUB. Prints nothing if it follows the newest kernel.
# ENTRY is as it stands in GRUB's files, perhaps with quotes and a comment.
find_pinned_kernel() {
    local entry image release
    entry=$(printf '%s\n' "$1" | sed "s/[[:space:]][[:space:]]*#.*//; s/[\"']//g") # without comment and quotes
    case $entry in
        # These stand for the entry that GRUB has stored.
        saved | *saved_entry*) entry=$(read_grub_variable saved_entry) ;;
    esac
    case $entry in
        '' | 0 | *'>0') return 0 ;; # the first entry of a menu has the newest kernel
    esac

    image=$(find_entry_image "$entry")
    # Look for each release in the kernel's path, and also in the entry's name, which helps if the menu cannot be read.
    # If several match, such as 6.1.1 and 6.1.10, the newest counts.
    for release in $(list_kernels); do
        case "$entry $image" in
            *"$release"*) echo "$release" ;;
        esac
    done | select_last_line
}

# Prints the release of the kernel that boots next, or nothing if the node has no kernel of its own.
find_next_kernel() {
    local entry pinned
    entry=$(read_grub_variable next_entry)
    # Without an entry for this one boot, the menu's default applies. If the menu cannot be read, go by its settings.
    [ -n "$entry" ] || entry=$(read_menu_default)
    [ -n "$entry" ] || entry=$(read_configured_default)

    pinned=$(find_pinned_kernel "$entry")
    if [ -n "$pinned" ]; then
        echo "$pinned"
    else
        list_kernels | select_last_line
    fi
}

# The command `boot`: prints the sections about kernels, each after a line `@NAME`, for the plan of an upgrade.
# @pinned_once has the kernel that is chosen for the next boot only. @pinned has the one to which the current menu is
# pinned, and the one to which a newly generated menu would be. Both sections are empty if GRUB follows the newest.
describe_boot() {
    echo @running_kernel
    uname -r
    echo @newest_kernel
    list_kernels | select_last_line
    echo @pinned_once
    find_pinned_kernel "$(read_grub_variable next_entry)"
    echo @pinned
    find_pinned_kernel "$(read_menu_default)"
    find_pinned_kernel "$(read_configured_default)"
}

# ---- whether that kernel can drive the GPU

# Succeeds if one of the paths in the input exists. A link that leads nowhere does not count.
is_any_path_present() {
    local path
    while read -r path; do
        if [ -e "$path" ]; then
            return 0
        fi
    done
    return 1
}

# has_module RELEASE NAME_PATTERN
# Succeeds if that kernel has a module whose name matches the regular expression. The module may come from a package,
# DKMS or NVIDIA's installer. It may be compressed, or a link in weak-updates, which may lead nowhere.
has_module() {
    local release="$1"
    local name_pattern="$2"
    # A module is a file such as amdgpu.ko or amdgpu.ko.zst.
    find "/lib/modules/$release/" -name '*.ko*' 2>/dev/null |
        grep -E "/($name_pattern)[.]ko([.](gz|xz|zst))?\$" |
        is_any_path_present
}

# Succeeds if the running kernel has loaded this module.
is_module_loaded() {
    local name="$1"
    grep -qs "^$name " /proc/modules
}

# Prints the kernel that boots next, if it lacks a GPU's module that the running kernel has.
find_kernel_without_gpu() {
    # Debian renames the module, as to nvidia-current or nvidia-legacy-390xx.
    local nvidia_pattern='nvidia(-current|-open|-tesla|-legacy)*(-[0-9]+x*)?'
    local next_kernel
    next_kernel=$(find_next_kernel)
    [ -n "$next_kernel" ] || return 0

    # AMD's module comes with most kernels, so it counts only if it is loaded.
    if is_module_loaded amdgpu && ! has_module "$next_kernel" amdgpu; then
        echo "$next_kernel"
        return
    fi
    # This directory belongs to NVIDIA's driver container, which builds and loads the module after each boot.
    if [ -d /run/nvidia/driver/usr ]; then
        return 0
    fi
    # NVIDIA's module counts if it is loaded, or is installed for the running kernel.
    if is_module_loaded nvidia || has_module "$(uname -r)" "$nvidia_pattern"; then
        has_module "$next_kernel" "$nvidia_pattern" || echo "$next_kernel"
    fi
}

# ---- the commands

# The command `look`: prints lines NAME=VALUE. A list has a space after each item.
#   mark         a text that differs after each boot
#   failed       the units that have already failed before the reboot
#   passphrase   the encrypted devices for which the boot will ask
#   broken       the packages that dpkg has not configured
#   no_gpu       the kernel that boots next, if it lacks the module for the GPU
#   why          why the node wants a reboot; empty if it does not
describe_node() {
    echo "mark=$(print_boot_mark)"
    echo "failed=$(list_failed_units | tr '\n' ' ')"
    echo "passphrase=$(list_prompting_devices | tr '\n' ' ')"
    echo "broken=$(list_broken_packages | tr '\n' ' ')"
    echo "no_gpu=$(find_kernel_without_gpu)"
    echo "why=$(explain_reboot)"
}

# The command `well UNITS`: exits with 1 and says why, if the node is still booting or if a unit has newly failed.
# UNITS are those that had failed before the reboot, separated by spaces.
require_healthy_boot() {
    local failed_before="$1"
    local newly_failed=''
    local state unit
    if [ -d /run/systemd/system ]; then
        state=$(systemctl is-system-running 2>/dev/null)
        # `degraded` means that the boot is complete, but some unit has failed. The loop below finds out which.
        if [ "$state" != running ] && [ "$state" != degraded ]; then
            echo "systemd is still $state"
            exit 1
        fi
    fi

    for unit in $(list_failed_units); do
        case " $failed_before " in
            *" $unit "*) ;;
            *) newly_failed="$newly_failed $unit" ;;
        esac
    done
    if [ -n "$newly_failed" ]; then
        echo "failed since the reboot:$newly_failed"
        exit 1
    fi
}

# Prints one line for each reason why the node might not come back from a reboot as it is now.
# Such a risk always postpones an automatic reboot, even one that ignores the node's users.
describe_risks() {
    find_kernel_without_gpu | sed 's/.*/the kernel & lacks the module for the GPU/'
    list_broken_packages | sed 's/^/dpkg has not configured /'
}

# The command `window MINUTES IGNORES_USERS`: schedules a reboot in MINUTES if the node wants one.
# If that is risky, or the node is in use and IGNORES_USERS is 0, it prints the reasons to postpone it instead.
reboot_in_window() {
    local minutes="$1"
    local ignores_users="$2"
    [ -n "$(explain_reboot)" ] || return 0

    # `grep .` prints the reasons, and succeeds if there are any.
    if describe_risks | sed 's/^/reboot postponed: /' | grep .; then
        return 0
    fi
    if [ "$ignores_users" = 0 ]; then
        # list_uses prints `KIND USER TEXT`. sed replaces the kind, and removes the user `-`, which means nobody.
        if list_uses | sed 's/^[a-z]* /reboot postponed: /; s/: - /: /' | grep .; then
            return 0
        fi
    fi
    exec shutdown -r "+$minutes" 'Updates need a reboot; cancel it with shutdown -c'
}

case $1 in
    look) describe_node ;;
    mark) print_boot_mark ;;
    why) explain_reboot ;;
    gpu) find_kernel_without_gpu ;;
    boot) describe_boot ;;
    well) require_healthy_boot "${2-}" ;;
    window) reboot_in_window "$2" "$3" ;;
esac
