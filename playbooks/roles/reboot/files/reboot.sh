# The node's part of the reboot playbook. POSIX sh.
#
#   look              lines NAME=VALUE: mark (differs after each boot), failed (units, before the reboot), why (it wants a reboot; empty: it does not),
#                     passphrase (encrypted devices for which the boot will ask), broken (packages that dpkg has not configured),
#                     no_gpu (the kernel that boots next, if it lacks the GPU's module)
#   why, gpu          only that reason, or that kernel
#   boot              for the plan of an upgrade: the running kernel, the newest, and those to which GRUB is pinned
#   well UNITS        0 when it has booted and nothing failed but UNITS; else says what is wrong
#   window MIN USERS  for the role updates: reboot in MIN minutes if one is needed; USERS 1: even if the node is in use. Needs uses.sh
set -u
LC_ALL=C
export LC_ALL

# In a container the kernel, and its boot id, outlive the boot: the start of process 1 does not.
mark() { echo "$(cat /proc/sys/kernel/random/boot_id)-$(sed 's/.*) //' /proc/1/stat | cut -d' ' -f20)"; }

failed() {
    [ -d /run/systemd/system ] || return 0
    systemctl list-units --state=failed --all --full --plain --no-legend --no-pager | sed 's/^[^A-Za-z0-9]* *//; s/ .*//' | sort
}

why() {
    if [ -e /run/reboot-required ] || [ -e /var/run/reboot-required ]; then
        echo "requested by the system (/run/reboot-required)"
    elif command -v rpm >/dev/null && [ ! -e /etc/debian_version ]; then
        # By its text: errors have the exit status 1, too.
        case $(needs-restarting -r 2>/dev/null) in
            *'Reboot is required'*) echo "required by updates (needs-restarting -r)" ;;
            *'Reboot should not be necessary'*) ;;
            *) updated_since_boot ;;
        esac
    fi
}

updated_since_boot() {
    boot=$(($(sed -n 's/^btime //p' /proc/stat) + $(mark | sed 's/.*-//') / $(getconf CLK_TCK)))
    rpm -q --qf '%{INSTALLTIME} %{NAME}\n' kernel kernel-core kernel-rt kernel-uek kernel-default linux-firmware microcode_ctl glibc systemd dbus dbus-broker |
        awk -v boot="$boot" -v now="$(date +%s)" '$1 + 0 > boot && $1 + 0 <= now { print $2 " was updated after the last boot"; exit }'
}

# crypttab(5). Clevis and systemd's TPM support leave a token in the device's header.
list_prompting_devices() {
    [ ! -r /etc/crypttab ] || while read -r name device key options || [ "$name" ]; do
        case $name:,$options, in '#'* | :* | *,noauto,* | *,nofail,* | *,headless* | *,tpm2-device=*) name='' && continue ;; esac
        case $options:$key in *keyscript=*decrypt_keyctl*) ;; *keyscript=*) name='' && continue ;; *: | *:none | *:-) ;; *) name='' && continue ;; esac
        case $device in *=*) device=$(findfs "$device" 2>/dev/null) || : ;; esac
        [ -e "/etc/cryptsetup-keys.d/$name.key" ] || cryptsetup luksDump "$device" 2>/dev/null | grep -qE 'clevis|systemd-tpm2' || echo "$name"
        name=''
    done </etc/crypttab
    zfs get -H -o name,value keylocation 2>/dev/null | sed -n 's/[[:space:]]prompt$//p'
}

list_broken_packages() {
    # shellcheck disable=SC2016
    dpkg-query -W -f '${db:Status-Status} ${Package}\n' 2>/dev/null | sed -nE 's/^(half-[a-z]*|unpacked|triggers-[a-z]*) //p'
}

# Print the installed releases, the newest last. Prints nothing in a container.
list_kernels() (
    for release in $(find /boot/ -maxdepth 1 -name 'vmlinuz-[1-9]*' 2>/dev/null | sed 's|.*/vmlinuz-||' | sort -V); do
        [ ! -d "/lib/modules/$release" ] || echo "$release"
    done
)

# Only root may be able to read it.
read_grub_menu() { cat /boot/grub/grub.cfg /boot/grub2/grub.cfg 2>/dev/null; }

read_grub_variable() { cat /boot/grub/grubenv /boot/grub2/grubenv 2>/dev/null | sed -n "s/^$1=//p"; }

read_menu_default() { read_grub_menu | sed -n '/next_entry/d; s/^[[:space:]]*set default=//p' | sed -n '$p'; }

# The default that the menu gets with the next new kernel.
read_configured_default() (
    set +f
    cat /etc/default/grub /etc/default/grub.d/*.cfg 2>/dev/null | sed -n 's/^GRUB_DEFAULT=//p' | sed -n '$p'
)

# find_entry_image ENTRY: print the kernel's file. ENTRY is a title, an id or a number, after `SUBMENU>` if it is in one.
find_entry_image() {
    read_grub_menu | awk -v entry="$1" '
        function is_named(name, number) {
            if (name ~ /^[0-9]+$/) return name + 0 == number
            return index($0, "\047" name "\047") || index($0, "\"" name "\"") || index($0, "--id " name " ")
        }
        BEGIN {
            levels = split(entry, names, ">")
            depth = 0
            is_chosen[0] = 1
        }
        $1 == "menuentry" || $1 == "submenu" {
            depth++
            number = count[depth]++
            count[depth + 1] = 0
            is_chosen[depth] = is_chosen[depth - 1] && depth <= levels && is_named(names[depth], number)
            if (/gnulinux-simple-/) is_chosen[depth] = 0 # it always has the newest kernel
        }
        $1 == "}" && depth { depth-- }
        $1 ~ /^linux/ && depth == levels && is_chosen[depth] { print $2 }'
}

# find_pinned_kernel ENTRY: print its release, unless the entry follows the newest kernel.
find_pinned_kernel() (
    entry=$(printf '%s\n' "$1" | sed "s/[[:space:]][[:space:]]*#.*//; s/[\"']//g")
    case $entry in saved | *saved_entry*) entry=$(read_grub_variable saved_entry) ;; esac
    case $entry in '' | 0 | *'>0') exit 0 ;; esac
    entry="$entry $(find_entry_image "$entry")"
    for release in $(list_kernels); do
        case $entry in *"$release"*) echo "$release" ;; esac
    done | sed -n '$p'
)

find_next_kernel() (
    entry=$(read_grub_variable next_entry)
    [ -n "$entry" ] || entry=$(read_menu_default)
    [ -n "$entry" ] || entry=$(read_configured_default)
    find_pinned_kernel "$entry" | grep . || list_kernels | sed -n '$p'
)

describe_boot() {
    echo @running_kernel
    uname -r
    echo @newest_kernel
    list_kernels | sed -n '$p'
    echo @pinned_once
    find_pinned_kernel "$(read_grub_variable next_entry)"
    echo @pinned
    find_pinned_kernel "$(read_menu_default)"
    find_pinned_kernel "$(read_configured_default)"
}

# has_module RELEASE PATTERN: whether that kernel has such a file, from a package, DKMS or NVIDIA's installer.
has_module() {
    find "/lib/modules/$1/" -name '*.ko*' 2>/dev/null | grep -E "/($2)[.]ko([.](gz|xz|zst))?\$" | {
        while read -r file; do
            [ ! -e "$file" ] || exit 0 # a link in weak-updates may lead nowhere
        done
        exit 1
    }
}

# Print the kernel that boots next, if it lacks a GPU's module that the running kernel has.
find_kernel_without_gpu() (
    nvidia='nvidia(-current|-open|-tesla|-legacy)*(-[0-9]+x*)?' # Debian renames it
    next=$(find_next_kernel)
    [ -n "$next" ] || exit 0
    if grep -qs '^amdgpu ' /proc/modules && ! has_module "$next" amdgpu; then
        echo "$next"
    elif [ -d /run/nvidia/driver/usr ]; then
        : # a container builds and loads the module after each boot
    elif grep -qs '^nvidia ' /proc/modules || has_module "$(uname -r)" "$nvidia"; then
        has_module "$next" "$nvidia" || echo "$next"
    fi
)

# Print why the node might not come back as it is. Unlike its users, that postpones every automatic reboot.
describe_risks() {
    find_kernel_without_gpu | sed 's/.*/the kernel & lacks the module for the GPU/'
    list_broken_packages | sed 's/^/dpkg has not configured /'
}

case $1 in
    window)
        [ -n "$(why)" ] || exit 0
        if describe_risks | sed 's/^/reboot postponed: /' | grep .; then exit 0; fi
        if [ "$3" = 0 ] && list_uses | sed 's/^[a-z]* /reboot postponed: /; s/: - /: /' | grep .; then exit 0; fi
        exec shutdown -r "+$2" 'Updates need a reboot; cancel it with shutdown -c'
        ;;
    mark) mark ;;
    why) why ;;
    gpu) find_kernel_without_gpu ;;
    boot) describe_boot ;;
    look)
        echo "mark=$(mark)"
        echo "failed=$(failed | tr '\n' ' ')"
        echo "passphrase=$(list_prompting_devices | tr '\n' ' ')"
        echo "broken=$(list_broken_packages | tr '\n' ' ')"
        echo "no_gpu=$(find_kernel_without_gpu)"
        echo "why=$(why)"
        ;;
    well)
        if [ -d /run/systemd/system ]; then
            state=$(systemctl is-system-running 2>/dev/null)
            case $state in
                running | degraded) ;;
                *) echo "systemd is still $state" && exit 1 ;;
            esac
        fi
        new=''
        for unit in $(failed); do
            case " $2 " in *" $unit "*) ;; *) new="$new $unit" ;; esac
        done
        [ -z "$new" ] || { echo "failed since the reboot:$new" && exit 1; }
        ;;
esac
