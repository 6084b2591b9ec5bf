# Finds out whether this node needs a reboot, what a reboot would risk, and whether the node is well after one.
# The role `reboot` runs it, and so do `gridtui updates` and the report of what a reboot would lose. They may send it
# without its comment lines and indentation. Only the command `window` changes anything.
# Except for `mark` and `well`, callers put next_boot.sh in front of it, which knows the kernels and explains the terms.
#
#   look                   print all that the role needs before a reboot; see describe_node
#   mark                   print a text that differs after each boot
#   why                    print why the node wants a reboot, or nothing
#   gpu                    print the kernel that boots next, if it lacks the module for the GPU
#   boot                   print the running kernel, the newest, and those to which the boot loader is pinned
#   well UNITS             succeed if the node has booted and nothing has failed but UNITS; else say what is wrong
#   window MINUTES USERS   for the timer of the role `updates`: reboot in MINUTES if the node wants it. With USERS 1,
#                          even if the node is in use. This needs list_uses of uses.sh
# shellcheck disable=SC2086,SC2154 # next_boot.sh passes its results in variables
set -u
set +f
LC_ALL=C
export LC_ALL

# ---- the current boot

# Prints when process 1 has started, in clock ticks since the kernel's boot.
read_init_start() {
    # That is the 20th field after `PID (NAME) `; see proc_pid_stat(5).
    sed 's/.*) //' /proc/1/stat | cut -d' ' -f20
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
    if is_reboot_requested; then
        echo "requested by the system (/run/reboot-required)"
        return
    fi
    find_kernel_sign
    case $kernel_sign in
        kernel*) echo "the $kernel_sign boots next" ;;
        build) echo "the running kernel was replaced by another build" ;;
        modules) echo "the running kernel's modules are gone" ;;
        *) explain_rpm_updates ;;
    esac
}

# Runs the test of Red Hat's systems. The program comes with dnf 4. With dnf 5 there is only the plugin, which would
# download the package lists without -C.
ask_needs_restarting() {
    if command -v needs-restarting >/dev/null; then
        timeout 60 needs-restarting -r
    else
        timeout 60 dnf -C needs-restarting -r
    fi
}

# Prints a reason to reboot if rpm has updated a core package since the boot. Call find_kernel_sign first.
explain_rpm_updates() {
    local answer package
    is_rpm_system || return 0
    # Go by the text, because the exit status 1 also means an error.
    answer=$(ask_needs_restarting 2>/dev/null)
    case $answer in
        *'Reboot should not be necessary'*) ;;
        *'Reboot is required'*)
            # It lists the packages as `  * NAME`. If it lists none, its word counts.
            for package in $(printf '%s\n' "$answer" | sed -n 's/^ *[*] //p' | grep . || echo any); do
                if counts_for_reboot "$package"; then
                    echo "required by updates (needs-restarting -r)"
                    return
                fi
            done
            ;;
        *)
            # It is missing, or has failed.
            if find_updated_package 2>/dev/null && counts_for_reboot "$updated_package"; then
                echo "$updated_package was updated after the last boot"
            fi
            ;;
    esac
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

# print_pinned_kernel ENTRY
# Prints the release to which this entry pins the boot loader, if it does. Call find_next_kernel first.
print_pinned_kernel() {
    local entry="$1"
    [ -n "$entry" ] || return 0
    choose_entry "$entry"
    if [ -n "$is_pinned" ]; then
        echo "$chosen_kernel"
    fi
}

# The command `boot`: prints the sections about kernels, each after a line `@NAME`, for the plan of an upgrade.
# @newest_kernel has the kernel that boots without a pin. @pinned_once has the one that is chosen for the next boot
# only. @pinned has the one to which the current menu is pinned, and the one to which a newly generated menu would be.
describe_boot() {
    find_next_kernel
    printf '@running_kernel\n%s\n' "$running_kernel"
    printf '@newest_kernel\n%s\n' "$first_kernel"
    printf '@preferred_flavours\n%s\n' "$flavour_order"
    printf '@boot_loader\n%s\n' "$boot_loader"
    echo @pinned_once
    print_pinned_kernel "$once_entry"
    echo @pinned
    print_pinned_kernel "$default_entry"
    print_pinned_kernel "$configured_entry"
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

# lacks_gpu_module RELEASE
# Succeeds if this kernel lacks a GPU's module that the running kernel has. Call find_next_kernel first.
lacks_gpu_module() {
    local release="$1"
    # Debian renames the module, as to nvidia-current or nvidia-legacy-390xx.
    local nvidia_pattern='nvidia(-current|-open|-tesla|-legacy)*(-[0-9]+x*)?'
    [ -n "$release" ] || return 1

    # AMD's module comes with most kernels, so it counts only if it is loaded.
    if is_module_loaded amdgpu && ! has_module "$release" amdgpu; then
        return 0
    fi
    # This directory belongs to NVIDIA's driver container, which builds and loads the module after each boot.
    if [ -d /run/nvidia/driver/usr ]; then
        return 1
    fi
    # NVIDIA's module counts if it is loaded, or is installed for the running kernel.
    is_module_loaded nvidia || has_module "$running_kernel" "$nvidia_pattern" || return 1
    ! has_module "$release" "$nvidia_pattern"
}

# Prints the kernel that boots next, if it lacks the module for the GPU.
find_kernel_without_gpu() {
    find_next_kernel
    if lacks_gpu_module "$next_kernel"; then
        echo "$next_kernel"
    fi
}

# Prints the newest kernel if it lacks the module for the GPU, and we cannot tell whether it boots next.
find_doubtful_kernel() {
    find_next_kernel
    if [ -z "$next_kernel" ] && lacks_gpu_module "$first_kernel"; then
        echo "$first_kernel"
    fi
}

# ---- the commands

# The command `look`: prints lines NAME=VALUE. A list has a space after each item.
#   mark         a text that differs after each boot
#   failed       the units that have already failed before the reboot
#   passphrase   the encrypted devices for which the boot will ask
#   broken       the packages that dpkg has not configured
#   no_gpu       the kernel that boots next, if it lacks the module for the GPU
#   maybe_no_gpu the newest kernel, if it lacks that module and may boot next
#   why          why the node wants a reboot; empty if it does not
describe_node() {
    echo "mark=$(print_boot_mark)"
    echo "failed=$(list_failed_units | tr '\n' ' ')"
    echo "passphrase=$(list_prompting_devices | tr '\n' ' ')"
    echo "broken=$(list_broken_packages | tr '\n' ' ')"
    echo "no_gpu=$(find_kernel_without_gpu)"
    echo "maybe_no_gpu=$(find_doubtful_kernel)"
    echo "why=$(explain_reboot)"
}

# The command `well UNITS`: exits with 3 if the node is still booting, or 1 if a unit has newly failed, and says so.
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
            exit 3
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
    find_doubtful_kernel | sed 's/.*/the kernel & may boot next, and lacks the module for the GPU/'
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
