# Collect and count the files that a job wrote.

# The ctime of tmp/.gridtui separates inputs from files that the job writes. The job creates it, because a sandbox may chown the inputs
# just before the start, and waits for the next tick of the file clock: a few milliseconds, or a second with busybox.
MARK_START='(cd "${0%/*}/tmp" || cd /tmp; n=0; : >.gridtui-; until [ .gridtui -nt .gridtui- ] || [ $? != 1 ] || [ $n = 5025 ]; do n=$((n + 1)); [ $n -lt 5000 ] || sleep 0.05 || sleep 1; : >.gridtui; done) 2>/dev/null; '

count_files() { # prints `files=` and `bytes=` (without unchanged inputs), `disk=` (everything), then the first names
    local program mark
    for program in find stat awk; do command -v $program >/dev/null || return; done
    # What cannot be listed would count as nothing, and be deleted.
    find work -type d ! -perm -500 -exec chmod u+rx {} \; -o -type f ! -perm -400 -exec chmod u+r {} + 2>/dev/null
    # Names can contain newlines, so start each record with a random marker.
    IFS= read -r mark </proc/sys/kernel/random/uuid
    find tmp/.gridtui work ! -type d -exec stat -c "$mark %.Z %s %b %B %n" {} + 2>/dev/null | awk -v mark="$mark" '
        $1 != mark { if (open) name[files] = name[files] "\001" $0; next }
        { open = 0; text = substr($0, length($1 $2 $3 $4 $5) + 6) }
        text == "tmp/.gridtui" { since = $2; next }
        { disk += $4 * $5 }
        $2 + 0 >= since + 0 { files++; bytes += $3; if (files <= 20) { open = 1; name[files] = substr(text, 6) } }
        END {
            printf "files=%.0f bytes=%.0f disk=%.0f\n", files, bytes, disk
            # The names must fit in the preallocated report.
            for (i = 1; i <= 20 && i <= files && (all += length(name[i]) + 1) < 3500; i++) print name[i]
        }'
}

nest_work() { # absolute path of a project: gives work/ the same parents, so that `..` is not the attempt's directory
    [ -L work ] || [ "$1" = / ] || { mkdir -p "root${1%/*}" && mv work "root$1" && ln -s "root$1" work; }
}

unnest_work() { # moves work/ back, and what the job wrote to `..` into work/.gridtui-parent
    local source target parent blocked=''
    [ -L work ] || return 0
    (
        source=$(readlink work) target=work
        # A link in a path could lead out of a sandbox.
        parent=$source
        while [ "${parent#root/}" != "$parent" ]; do
            [ -d "$parent" ] && [ ! -L "$parent" ] || blocked=$parent
            parent=${parent%/*}
        done
        [ -z "$blocked" ] || mv "$blocked" "$blocked.moved.$$"
        mkdir -p "$source"
        rm work
        while [ ! -L "$target" ] && chmod u+rwx "$source" "${source%/*}" && mv "$source" "$target" && [ "$source" != root ]; do
            source=${source%/*} target=$target/.gridtui-parent
            ! rmdir -p "$source" || break
            mkdir -p "$source"
        done
    ) 2>/dev/null
}
