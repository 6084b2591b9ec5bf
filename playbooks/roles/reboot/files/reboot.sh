# The node's part of the reboot playbook. POSIX sh.
#
#   look              lines NAME=VALUE: mark (differs after each boot), failed (units, before the reboot), why (it wants a reboot; empty: it does not),
#                     passphrase (encrypted devices for which the boot will ask), broken (packages that dpkg has not configured)
#   why               only that reason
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

case $1 in
    window)
        [ -n "$(why)" ] || exit 0
        if [ "$3" = 0 ] && list_uses | sed 's/^[a-z]* /reboot postponed: /; s/: - /: /' | grep .; then exit 0; fi
        exec shutdown -r "+$2" 'Updates need a reboot; cancel it with shutdown -c'
        ;;
    mark) mark ;;
    why) why ;;
    look)
        echo "mark=$(mark)"
        echo "failed=$(failed | tr '\n' ' ')"
        echo "passphrase=$(list_prompting_devices | tr '\n' ' ')"
        # shellcheck disable=SC2016
        echo "broken=$(dpkg-query -W -f '${db:Status-Status} ${Package}\n' 2>/dev/null | sed -nE 's/^(half-[a-z]*|unpacked|triggers-[a-z]*) //p' | tr '\n' ' ')"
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
