# shellcheck shell=sh disable=SC2016,SC2034,SC2086,SC3013,SC3043 # lists of words; our shells have -nt and -ef
# Finds out which kernel boots next, and whether a reboot is due. It is the one test for the monitor, the
# posture scan and reboot.sh. This file only defines things, and changes nothing.
#
# Functions return their results in variables, because a node may be slow to start processes. They need file name
# patterns (`set +f`). `local` never assigns a value, so that they also work in ksh93, which lacks it.
#
# A kernel's "release" is what `uname -r` prints, such as 6.8.0-45-generic, and its "flavour" is `generic`. A boot
# loader has a menu of "entries". The "first" kernel is the one that it boots unless it is told otherwise, usually the
# newest. It is "pinned" if it is told to boot one entry, and does so even when a newer kernel is installed.

# A space and a tab.
BOOT_BLANKS=' 	'
# The variables of systemd-boot end in this; see its Boot Loader Interface.
LOADER_VENDOR=4a67b082-0a4c-41cf-b6c7-440b29bb8c4f
EFI_VARIABLES=/sys/firmware/efi/efivars

# ---- comparing releases ----

# compare_version_parts A B: set $version_order to a number that is above, at or below 0, as A is to B.
# The rules are those of deb-version(7): digits count as numbers, and other characters in the order below.
compare_version_parts() {
    local part_a part_b next_a next_b before_a before_b character_order
    part_a=$1
    part_b=$2
    version_order=0
    # The 0 stands for any digit, and for the end.
    character_order='~0ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz+-._'
    while [ $version_order = 0 ] && [ "$part_a$part_b" ]; do
        next_a=${part_a%"${part_a#[!0-9]}"}
        next_b=${part_b%"${part_b#[!0-9]}"}
        if [ "$next_a$next_b" ]; then
            before_a=${character_order%%"${next_a:-0}"*}
            before_b=${character_order%%"${next_b:-0}"*}
            version_order=$((${#before_a} - ${#before_b}))
        else
            next_a=${part_a%%[!0-9]*}
            next_b=${part_b%%[!0-9]*}
            # `test` does not take a leading zero for an octal number, as in the 6.9.0-060900-generic of Ubuntu.
            if [ "${next_a:-0}" -gt "${next_b:-0}" ]; then
                version_order=1
            elif [ "${next_a:-0}" -lt "${next_b:-0}" ]; then
                version_order=-1
            fi
        fi
        part_a=${part_a#"$next_a"}
        part_b=${part_b#"$next_b"}
    done
}

# split_release RELEASE: set $release_body and $release_tail to what comes before and after its last dash.
# A `~` marks what sorts before the plain version. For GRUB that is a release candidate; see version_test_gt in
# grub-mkconfig_lib. For rpm it is the distribution's tag, so that 427.el9 comes before 427.13.1.el9_4.
split_release() {
    local early_word before_word
    release_body=$1
    for early_word in rc pre test git trunk 'el[0-9]' 'fc[0-9]'; do
        # shellcheck disable=SC2295 # the word is a pattern
        before_word=${release_body%%[._-]$early_word*}
        if [ "$before_word" != "$release_body" ]; then
            release_body=$before_word~${release_body#"$before_word"?}
        fi
    done
    release_tail=
    case $release_body in
        *-*) release_tail=${release_body##*-} ;;
    esac
    release_body=${release_body%-*}
}

# is_newer_release A B: succeed if A is newer than B, or if B is empty.
is_newer_release() {
    local body_a tail_a release_body release_tail version_order
    [ "$2" ] || return 0
    split_release "$1"
    body_a=$release_body
    tail_a=$release_tail
    split_release "$2"
    compare_version_parts "$body_a" "$release_body"
    if [ $version_order = 0 ]; then
        compare_version_parts "$tail_a" "$release_tail"
    fi
    [ $version_order -gt 0 ]
}

# find_newest_kernel PATTERN RELEASE...: set $newest_kernel to the newest release that matches, or to nothing.
find_newest_kernel() {
    local wanted_pattern candidate
    wanted_pattern=$1
    shift
    newest_kernel=
    for candidate in "$@"; do
        # shellcheck disable=SC2254
        case $candidate in
            $wanted_pattern) ;;
            *) continue ;;
        esac
        if is_newer_release "$candidate" "$newest_kernel"; then
            newest_kernel=$candidate
        fi
    done
}

# ---- the installed kernels, and the boot loader ----

# add_kernel RELEASE: add it to $installed_kernels, unless it is a leftover or a pattern that has matched no file.
add_kernel() {
    case $1 in
        *[!A-Za-z0-9._+~-]* | *.dpkg-* | *.rpmsave | *.rpmnew | *.old | *.sig | *.efi.signed) ;;
        *) installed_kernels="$installed_kernels $1" ;;
    esac
}

# Set $installed_kernels to their releases. They are found by their files, because their packages have many names, and
# some have none. The rescue kernel of Red Hat's systems is vmlinuz-0-rescue-ID, and is left out.
list_installed_kernels() {
    local kernel_image kernel_folder
    installed_kernels=
    for kernel_image in /boot/vmlinuz-[1-9]*; do
        add_kernel "${kernel_image##*/vmlinuz-}"
    done
    if [ -z "$installed_kernels" ] && [ $boot_loader = systemd-boot ]; then
        # kernel-install(8) copies these to the EFI partition, and none to /boot.
        for kernel_image in /lib/modules/*/vmlinuz; do
            kernel_folder=${kernel_image%/*}
            add_kernel "${kernel_folder##*/}"
        done
    fi
}

# find_named_kernel TEXT: set $named_kernel to the installed release that the text contains, or to nothing.
# The longest counts, because 6.8.0-45-generic is also a part of 6.8.0-45-generic-64k.
find_named_kernel() {
    local candidate
    named_kernel=
    for candidate in $installed_kernels; do
        case "$1 " in
            *"$candidate"[!0-9]*) ;;
            *) continue ;;
        esac
        if [ ${#candidate} -gt ${#named_kernel} ]; then
            named_kernel=$candidate
        fi
    done
}

# Set $boot_loader to proxmox, systemd-boot, raspberry, grub or other.
# Set $grub_folder and $efi_folder to where GRUB and systemd-boot have their files, if anywhere.
find_boot_loader() {
    local loader_folder
    grub_folder=
    for loader_folder in /boot/grub /boot/grub2; do
        # Red Hat's systems let only root enter the folder. Debian's cloud images may have one without a menu.
        if [ -d $loader_folder ] && { [ -e $loader_folder/grub.cfg ] || [ -z "$grub_folder" ]; }; then
            grub_folder=$loader_folder
        fi
    done
    efi_folder=
    for loader_folder in /boot/efi/ /efi/ /boot/; do
        if [ -e ${loader_folder}loader/loader.conf ]; then
            efi_folder=${efi_folder:-$loader_folder}
        fi
    done

    if [ -s /etc/kernel/proxmox-boot-uuids ]; then
        # proxmox-boot-tool keeps the real menu on partitions that are not mounted. The one in /boot is not used.
        boot_loader=proxmox
    elif [ -s /etc/kernel/proxmox-boot-pin ] || [ -s /etc/kernel/next-boot-pin ]; then
        boot_loader=proxmox
    elif [ -e $EFI_VARIABLES/LoaderEntries-$LOADER_VENDOR ]; then
        boot_loader=systemd-boot
    elif [ "$efi_folder" ] && [ ! -e "$grub_folder/grub.cfg" ]; then
        boot_loader=systemd-boot
    elif [ "${running_kernel%-rpi-*}" != "$running_kernel" ]; then
        boot_loader=raspberry
    elif [ "$grub_folder" ] || [ -e /etc/default/grub ]; then
        boot_loader=grub
    else
        boot_loader=other
    fi
}

# ---- GRUB ----
# An entry is named by its title, its id or its number. In a submenu, it is `SUBMENU>ENTRY`.

# unquote_setting TEXT: set $setting to the value of an assignment in the shell, without its quotes and comment.
unquote_setting() {
    case $1 in
        \"*)
            setting=${1#?}
            setting=${setting%%\"*}
            ;;
        \'*)
            setting=${1#?}
            setting=${setting%%\'*}
            ;;
        *) setting=${1%%["$BOOT_BLANKS"]*} ;;
    esac
}

# Set $configured_entry, $top_kernel, $flavour_order and $has_submenu to the settings from which GRUB's menu is
# generated. Succeed if all their files could be read. They are programs for the shell, which a mere look must not run.
read_grub_settings() {
    local settings_file settings_line
    configured_entry=0
    top_kernel=
    has_submenu=
    [ "$grub_folder" = /boot/grub2 ] || has_submenu=1
    for settings_file in /etc/default/grub /etc/default/grub.d/*.cfg; do
        [ -e "$settings_file" ] || continue
        [ -r "$settings_file" ] || return 1
        while IFS=$BOOT_BLANKS read -r settings_line || [ "$settings_line" ]; do
            case ${settings_line#export } in
                GRUB_DEFAULT=*)
                    unquote_setting "${settings_line#*=}"
                    configured_entry=$setting
                    ;;
                GRUB_TOP_LEVEL=*)
                    unquote_setting "${settings_line#*=}"
                    top_kernel=$setting
                    ;;
                GRUB_DISABLE_SUBMENU=*[yt]*) has_submenu= ;;
                GRUB_FLAVOUR_ORDER=*) add_flavour_order "${settings_line#*=}" ;;
            esac
        done <"$settings_file"
    done
}

# add_flavour_order VALUE: set $flavour_order, the flavours that Ubuntu's GRUB prefers to any newer kernel.
# The packages for OEM, low-latency and real-time kernels set it, and may refer to its earlier value.
add_flavour_order() {
    local earlier_order flavour
    unquote_setting "$1"
    earlier_order=$flavour_order
    flavour_order=
    for flavour in $setting; do
        case $flavour in
            *GRUB_FLAVOUR_ORDER*) flavour=$earlier_order ;;
        esac
        flavour_order="$flavour_order $flavour"
    done
}

# Set $once_entry and $saved_entry to what grub-reboot and grub-set-default have stored. Fail if that is hidden.
read_grub_environment() {
    local settings_line
    once_entry=
    saved_entry=
    [ "$grub_folder" ] || return 0
    [ -x $grub_folder ] || return 1
    # On Red Hat's systems, it may be a link to the EFI partition, which only root can enter.
    [ -e $grub_folder/grubenv ] || [ -L $grub_folder/grubenv ] || return 0
    [ -r $grub_folder/grubenv ] || return 1
    while read -r settings_line || [ "$settings_line" ]; do
        case $settings_line in
            next_entry=*) once_entry=${settings_line#*=} ;;
            saved_entry=*) saved_entry=${settings_line#*=} ;;
        esac
    done <$grub_folder/grubenv
}

# Set $menu_entry to the default of GRUB's menu, and $has_entry_files if its entries are files in /boot/loader/entries.
# The input is grub.cfg.
read_menu_default() {
    local menu_line
    menu_entry=0
    has_entry_files=
    while IFS=$BOOT_BLANKS read -r menu_line; do
        case $menu_line in
            'set default='*next_entry*) ;;
            'set default='*)
                unquote_setting "${menu_line#*=}"
                menu_entry=$setting
                ;;
            blscfg) has_entry_files=1 ;;
        esac
    done
}

# is_wanted_block NAME: succeed if $menu_line opens the block with this title, id or number. Its number is $position.
is_wanted_block() {
    case $1 in
        *[!0-9]*) ;;
        *)
            [ "$1" -eq $position ]
            return
            ;;
    esac
    case $menu_line in
        *"'$1'"* | *"\"$1\""* | *"--id $1 "*) return 0 ;;
    esac
    return 1
}

# find_entry_image ENTRY: set $entry_image to the kernel's file in this entry, or to `none` if it boots something else.
# Fail if there is no such entry. The input is grub.cfg, which has blocks `menuentry 'TITLE' ... { linux FILE ... }`,
# some inside `submenu ... { }`. $skipped_depth counts the open blocks that are not the wanted one.
find_entry_image() {
    local wanted_path position skipped_depth is_in_submenu menu_word menu_rest menu_line
    wanted_path=$1
    position=0
    skipped_depth=0
    entry_image=
    is_in_submenu=
    while IFS=$BOOT_BLANKS read -r menu_word menu_rest; do
        menu_line="$menu_word $menu_rest"
        case $skipped_depth:$menu_line in
            0:'menuentry '* | 0:'submenu '*) enter_menu_block ;;
            *'{') skipped_depth=$((skipped_depth + 1)) ;;
            0:'} ') [ -z "$entry_image$is_in_submenu" ] || break ;;
            *:'} ') skipped_depth=$((skipped_depth - 1)) ;;
            0:linux*)
                entry_image=${menu_rest%%["$BOOT_BLANKS"]*}
                break
                ;;
        esac
    done
    [ "$entry_image" ]
}

# Enter the block that $menu_line opens if it is the next part of $wanted_path, and skip it otherwise.
enter_menu_block() {
    if ! is_wanted_block "${wanted_path%%>*}"; then
        position=$((position + 1))
        skipped_depth=1
    elif [ "$menu_word" = submenu ]; then
        case $wanted_path in
            *'>'*) wanted_path=${wanted_path#*>} ;;
            *) wanted_path=0 ;;
        esac
        position=0
        is_in_submenu=1
    else
        entry_image=none
        entry_line=$menu_line
    fi
}

# choose_from_menu ENTRY: look the entry up in grub.cfg. GRUB boots the first entry in place of one that is missing.
choose_from_menu() {
    local entry_line entry_image candidate
    entry_line=
    if ! find_entry_image "$1" <$grub_folder/grub.cfg; then
        if find_entry_image 0 <$grub_folder/grub.cfg; then
            is_pinned=
        else
            # The entries are in another file, so only the name can tell.
            entry_image=$1
        fi
    fi
    case $entry_line in
        *gnulinux-simple-*) is_pinned= ;;
    esac
    find_named_kernel "$entry_image"
    chosen_kernel=$named_kernel
    # An entry of the user's own may name a link such as /boot/vmlinuz.
    for candidate in $installed_kernels; do
        if [ "/boot/${entry_image##*/}" -ef "/boot/vmlinuz-$candidate" ]; then
            chosen_kernel=$candidate
        fi
    done
}

# choose_from_entry_files ENTRY: look the entry up in /boot/loader/entries, as blscfg of Red Hat's GRUB does.
# The id of an entry is the name of its file, MACHINE_ID-RELEASE. The menu has the newest release first.
choose_from_entry_files() {
    local listed_kernel newer_count
    case $1 in
        *[!0-9]*)
            find_named_kernel "$1"
            chosen_kernel=$named_kernel
            case $chosen_kernel:$1 in
                :*[Rr]escue* | :*[Ww]indows* | :osprober-*) ;;
                :*)
                    # Its kernel has been removed.
                    chosen_kernel=$first_kernel
                    is_pinned=
                    ;;
            esac
            ;;
        *)
            for listed_kernel in $installed_kernels; do
                count_newer_kernels $listed_kernel
                if [ $newer_count -eq "$1" ]; then
                    chosen_kernel=$listed_kernel
                fi
            done
            ;;
    esac
}

# count_newer_kernels RELEASE: set $newer_count to the number of installed kernels that are newer.
count_newer_kernels() {
    local candidate
    newer_count=0
    for candidate in $installed_kernels; do
        if is_newer_release $candidate "$1"; then
            newer_count=$((newer_count + 1))
        fi
    done
}

# choose_without_menu ENTRY: go by the entry's name alone. A number other than 0 says nothing then.
choose_without_menu() {
    if [ -z "$is_pinned" ]; then
        chosen_kernel=$first_kernel
        return
    fi
    # Older kernels are usually in a submenu, where GRUB finds them only if the entry names that too.
    if [ "$has_submenu" ] && [ "${1#*>}" = "$1" ]; then
        return
    fi
    find_named_kernel "$1"
    chosen_kernel=$named_kernel
}

# choose_grub_entry ENTRY: set $chosen_kernel and $is_pinned for this entry, which may stand for the saved one.
choose_grub_entry() {
    local grub_entry
    grub_entry=$1
    case $grub_entry in
        saved | *saved_entry*) grub_entry=$saved_entry ;;
    esac
    grub_entry=${grub_entry:-0}
    chosen_kernel=
    is_pinned=1
    case $grub_entry in
        0 | *'>0' | gnulinux-simple-*) is_pinned= ;;
    esac

    if [ "$has_entry_files" ]; then
        choose_from_entry_files "$grub_entry"
    elif [ "$has_menu" ]; then
        choose_from_menu "$grub_entry"
    else
        choose_without_menu "$grub_entry"
    fi
}

# Set $first_kernel as GRUB 2.12 does, if this system has it without the patch that makes it sort like dpkg. Debian 13
# does, and boots 6.9.0-rc7 rather than 6.9.0. The ` 2` is a part of its sort key; see /etc/grub.d/10_linux.
follow_plain_grub_order() {
    local library
    library=/usr/share/grub/grub-mkconfig_lib
    if [ "$grub_folder" = /boot/grub ] && [ -r $library ] && ! grep -qE 'compare-versions|sort-version' $library; then
        first_kernel=$(printf '%s 2\n' $installed_kernels | LC_ALL=C sort -V | sed -n '$s/ 2$//p')
    fi
}

# Read GRUB's files. Set $first_kernel, $once_entry, and $default_entry. Fail if they do not tell what it boots.
# Often only root can read the menu. The settings from which it was generated then take its place.
read_grub() {
    local flavour
    if [ $boot_loader = grub ] && [ -r "$grub_folder/grub.cfg" ]; then
        has_menu=1
        read_menu_default <$grub_folder/grub.cfg
    fi
    read_grub_settings || [ "$has_menu" ] || return 1
    default_entry=$configured_entry
    if [ "$has_menu" ]; then
        default_entry=$menu_entry
    fi

    [ $boot_loader = proxmox ] || follow_plain_grub_order
    find_named_kernel "$top_kernel"
    newest_kernel=$named_kernel
    for flavour in $flavour_order; do
        [ "$newest_kernel" ] || find_newest_kernel "*[0-9]-$flavour" $installed_kernels
    done
    first_kernel=${newest_kernel:-$first_kernel}

    [ $boot_loader = proxmox ] || read_grub_environment
}

# ---- systemd-boot ----

# read_loader_variable NAME: set $setting to the text of an EFI variable of systemd-boot, or to nothing.
# The file has four bytes of flags, and then UTF-16. `read` would call the firmware for each byte.
read_loader_variable() {
    setting=
    if [ -e $EFI_VARIABLES/$1-$LOADER_VENDOR ]; then
        setting=$(tr -cd ' -~' <$EFI_VARIABLES/$1-$LOADER_VENDOR)
    fi
}

# Set $once_entry and $default_entry to the patterns that systemd-boot looks for; see loader.conf(5) and bootctl(1).
# Fail if its partition is hidden, as it usually is from all but root.
read_systemd_boot() {
    local menu_word menu_rest
    read_loader_variable LoaderEntryOneShot
    once_entry=$setting
    read_loader_variable LoaderEntryDefault
    default_entry=$setting
    if [ "$default_entry" ] || [ $boot_loader = proxmox ]; then
        return 0
    fi
    [ -r "${efi_folder}loader/loader.conf" ] || return 1
    while IFS=$BOOT_BLANKS read -r menu_word menu_rest || [ "$menu_word" ]; do
        if [ "$menu_word" = default ]; then
            default_entry=$menu_rest
        fi
    done <"${efi_folder}loader/loader.conf"
}

# choose_loader_entry PATTERN: set $chosen_kernel and $is_pinned. Of the entries that match, the newest boots.
choose_loader_entry() {
    is_pinned=1
    case $1 in
        @saved) chosen_kernel=$running_kernel ;;
        Pop_OS-current*)
            # kernelstub keeps a copy of the newest kernel under this name.
            chosen_kernel=$first_kernel
            is_pinned=
            ;;
        '' | *'*'*)
            choose_matching_entry "${1:-*}"
            # A pattern that leaves out the newest kernel is a pin too.
            [ "$chosen_kernel" != "$first_kernel" ] || is_pinned=
            ;;
        *)
            find_named_kernel "$1"
            chosen_kernel=$named_kernel
            ;;
    esac
}

# choose_matching_entry PATTERN: set $chosen_kernel to the newest kernel that has an entry with such a name.
choose_matching_entry() {
    local matching_kernels entry_file
    matching_kernels=
    # shellcheck disable=SC2231 # the pattern is meant
    for entry_file in "$efi_folder"loader/entries/$1 /boot/loader/entries/$1 "$efi_folder"EFI/Linux/$1; do
        if [ -e "$entry_file" ]; then
            find_named_kernel "${entry_file##*/}"
            matching_kernels="$matching_kernels $named_kernel"
        fi
    done
    find_newest_kernel '*' $matching_kernels
    chosen_kernel=$newest_kernel
}

# ---- the kernel that boots next ----

# read_proxmox_pin FILE: set $setting to the release in a file of `proxmox-boot-tool kernel pin`, if it is installed.
read_proxmox_pin() {
    setting=
    if [ -r "$1" ]; then
        read -r setting <"$1"
    fi
    find_named_kernel "$setting"
    setting=$named_kernel
}

# choose_entry ENTRY: set $chosen_kernel to the release that this entry boots, or to nothing if that is not known.
# Set $is_pinned unless the entry follows the newest kernel.
choose_entry() {
    case $entry_syntax in
        grub) choose_grub_entry "$1" ;;
        systemd-boot) choose_loader_entry "$1" ;;
        *)
            find_named_kernel "$1"
            chosen_kernel=${named_kernel:-$first_kernel}
            is_pinned=${named_kernel:+1}
            ;;
    esac
}

# Read the boot loader's choices into $once_entry, which is for the next boot only, and $default_entry.
# Set $entry_syntax to the way in which they name a kernel. Fail if this login cannot read them.
read_boot_loader() {
    case $boot_loader in
        grub)
            entry_syntax=grub
            read_grub
            ;;
        systemd-boot)
            entry_syntax=systemd-boot
            read_systemd_boot
            ;;
        proxmox)
            # Only its own kernels are copied to the boot partitions; see kernel_keep_versions in proxmox-kernel-helper.
            flavour_order=pve
            find_newest_kernel '*-pve' $installed_kernels
            first_kernel=$newest_kernel
            read_proxmox_loader
            ;;
        raspberry)
            # The flavours are for different boards. The firmware picks the one for this board.
            flavour_order=rpi-${running_kernel##*-rpi-}
            find_newest_kernel "*-$flavour_order" $installed_kernels
            first_kernel=$newest_kernel
            ;;
    esac
}

# proxmox-boot-tool drives either systemd-boot or GRUB. Its pins replace the default in their files.
read_proxmox_loader() {
    if [ -e $EFI_VARIABLES/LoaderEntries-$LOADER_VENDOR ]; then
        read_systemd_boot
    elif [ ! -s /etc/kernel/proxmox-boot-pin ] && [ ! -s /etc/kernel/next-boot-pin ]; then
        entry_syntax=grub
        read_grub
        return
    fi
    read_proxmox_pin /etc/kernel/proxmox-boot-pin
    default_entry=${default_entry:-$setting}
    read_proxmox_pin /etc/kernel/next-boot-pin
    once_entry=${once_entry:-$setting}
}

# Set $running_kernel to its release.
read_running_kernel() {
    running_kernel=
    read -r running_kernel </proc/sys/kernel/osrelease
}

# Set $next_kernel to the release that boots next. It is empty if there is no kernel on the disk, or if this login
# cannot tell. Also sets $installed_kernels, $first_kernel, $boot_loader, $once_entry and $default_entry.
find_next_kernel() {
    next_kernel=
    once_entry=
    default_entry=
    saved_entry=
    configured_entry=
    flavour_order=
    entry_syntax=release
    has_menu=
    has_entry_files=
    read_running_kernel
    find_boot_loader
    list_installed_kernels
    find_newest_kernel '*' $installed_kernels
    first_kernel=$newest_kernel
    if [ "$installed_kernels" ] && read_boot_loader; then
        choose_entry "${once_entry:-$default_entry}"
        next_kernel=$chosen_kernel
    fi
}

# ---- whether a reboot is due ----

# Succeed if Docker, podman or systemd has marked this system as a container. It runs the kernel of its host.
is_container() {
    [ -e /.dockerenv ] || [ -e /run/.containerenv ] || [ -e /run/systemd/container ]
}

# Set $boot_mark to a file that is as old as this boot. The socket of D-Bus is preferred, because it is created after a
# machine without a battery for its clock has restored the time.
find_boot_mark() {
    boot_mark=/run/dbus/system_bus_socket
    [ -e $boot_mark ] || boot_mark=/sys/
}

# has_changed_since_boot FILE...: succeed if one of them was modified after the boot.
has_changed_since_boot() {
    local changed_file
    find_boot_mark
    for changed_file in "$@"; do
        if [ -e "$changed_file" ] && { [ "$changed_file" -nt $boot_mark ] || [ ! -e $boot_mark ]; }; then
            return 0
        fi
    done
    return 1
}

# Set $booted_at to the time of the boot, in seconds since 1970. A container has booted later than its kernel.
read_boot_time() {
    local marked_at
    find_boot_mark
    booted_at=$(sed -n 's/^btime //p' /proc/stat)
    marked_at=$(stat -c %Y $boot_mark)
    if [ "${marked_at:-0}" -gt "${booted_at:-0}" ]; then
        booted_at=$marked_at
    fi
}

# Succeed if the running kernel has no modules on the disk, although another kernel has.
# If none has, this is simply a kernel without modules.
has_lost_kernel_modules() {
    local kernel_folder
    if [ -z "$running_kernel" ] || [ -d "/lib/modules/$running_kernel" ]; then
        return 1
    fi
    for kernel_folder in /lib/modules/*/kernel; do
        if [ -d "$kernel_folder" ]; then
            return 0
        fi
    done
    return 1
}

# Succeed if the file of the running kernel was replaced after the boot. Debian ships some fixes under the same release.
# dpkg gives a file the time of its build, so only its ctime tells. That takes processes, so first look for a hint.
is_kernel_replaced() {
    local kernel_image replaced_at
    kernel_image=/boot/vmlinuz-$running_kernel
    has_changed_since_boot "$kernel_image" /var/lib/dpkg/info/*-"$running_kernel".list || return 1
    read_boot_time
    replaced_at=$(stat -c %Z "$kernel_image")
    [ "${replaced_at:-0}" -gt "${booted_at:-0}" ]
}

# Set $kernel_sign to the reason why the kernel needs a reboot, or to nothing:
#   kernel RELEASE    this other kernel boots next
#   build             another build of the running kernel does
#   modules           the modules of the running kernel are gone
#   unknown RELEASE   this newer kernel is installed, but this login cannot tell whether it boots next
#
# If no kernel and no menu has changed since the boot, the running kernel is what the node or its owner has chosen. So
# one reboot ends each sign, even if the node boots in a way that we do not know, and most nodes need no search at all.
# GRUB's stored variables do not count as a change, because Ubuntu and Fedora write them in each boot.
# The probe `reboot` watches the same files.
find_kernel_sign() {
    kernel_sign=
    read_running_kernel
    set -- /lib/modules/ /boot/vmlinuz-* /etc/kernel/*pin "/var/lib/dpkg/info/linux-image-$running_kernel.list"
    if is_container || ! has_changed_since_boot "$@" /boot/grub*/grub.cfg /boot/loader/entries/ /etc/kernel/; then
        return 0
    fi

    find_next_kernel
    if [ "$next_kernel" ] && [ "$next_kernel" != "$running_kernel" ]; then
        kernel_sign="kernel $next_kernel"
    elif has_lost_kernel_modules; then
        kernel_sign=modules
    elif is_kernel_replaced; then
        kernel_sign=build
    elif [ -z "$next_kernel" ] && [ "$first_kernel" ] && is_newer_release "$first_kernel" "$running_kernel"; then
        kernel_sign="unknown $first_kernel"
    fi
}

# Succeed if an update has asked for a reboot, as those of Ubuntu do.
is_reboot_requested() {
    [ -e /run/reboot-required ] || [ -e /var/run/reboot-required ]
}

# Succeed if this system's own packages are those of rpm.
is_rpm_system() {
    command -v rpm >/dev/null || return 1
    [ ! -e /etc/debian_version ] || ! command -v apt-get >/dev/null
}

# Set $updated_package to a core package that rpm has installed since the boot, or to nothing. Fail if rpm does not
# answer. This is the test of `needs-restarting -r`, with its packages. That program is slow, writes a log, and is often
# missing. The kernels come last, because they may not count.
find_updated_package() {
    local core_packages install_times install_time checked_at
    core_packages='glibc systemd dbus dbus-broker dbus-daemon linux-firmware microcode_ctl'
    core_packages="$core_packages kernel kernel-core kernel-rt kernel-uek kernel-default"
    updated_package=
    # For a missing package, rpm prints a sentence, and fails.
    install_times=$(timeout 20 rpm -q --qf '%{INSTALLTIME}:%{NAME}\n' $core_packages | tr '\n' ' ')
    [ "$install_times" ] || return 1
    read_boot_time
    checked_at=$(date +%s)
    for install_time in $install_times; do
        case $install_time in
            [0-9]*:*) ;;
            *) continue ;;
        esac
        # A time in the future comes from a wrong clock, and would outlast any reboot.
        if [ "${install_time%%:*}" -gt "${booted_at:-0}" ] && [ "${install_time%%:*}" -le "$checked_at" ]; then
            updated_package=${install_time#*:}
            return 0
        fi
    done
}

# counts_for_reboot PACKAGE: succeed if an update of this core package needs a reboot. Call find_kernel_sign first.
# That of a kernel does only if we cannot tell which kernel boots next.
counts_for_reboot() {
    case $1:$kernel_sign in
        kernel*:unknown*) return 0 ;;
        kernel* | :*) return 1 ;;
    esac
}

# Print a line for each sign that a reboot is due; gridtui/monitor/probes/reboot.py parses them.
# That is `file` if an update has asked for it, the $kernel_sign, and `package NAME` for an updated core package.
# The line `failed` says that rpm has not answered.
print_reboot_signs() {
    if is_reboot_requested; then
        echo file
    fi
    find_kernel_sign
    if [ "$kernel_sign" ]; then
        echo "$kernel_sign"
    fi
    is_rpm_system || return 0
    if ! find_updated_package; then
        echo failed
    elif counts_for_reboot "$updated_package"; then
        echo "package $updated_package"
    fi
}
