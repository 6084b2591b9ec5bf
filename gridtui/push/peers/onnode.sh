# The node's side of a broadcast: receive, verify, unpack and forward parts. POSIX sh.
# Arguments: the destination, shell text that installs the data, the format (gzip or tar), the lifetime in seconds,
# and the names to check for at the destination.
# Reads one command per line and prints one message per line. At the end of its input, as when the controller
# dies, the script exits and removes everything that it created.
mask=$(umask)
umask 077
LC_ALL=C
export LC_ALL
unset RSYNC_RSH RSYNC_CONNECT_PROG RSYNC_PARTIAL_DIR CDPATH
cd || exit 1
dest=$1 place=$2 format=$3 life=$4
shift 4
report() { printf '%s\n' "$*"; }

for tool in rsync ssh tar gzip sha256sum mktemp mkfifo find sed date dirname; do
    command -v "$tool" >/dev/null 2>&1 || { report "unfit $tool is not installed"; exit 0; }
done

base=$dest
until [ -d "$base" ]; do
    while :; do case $base in *?/) base=${base%/} ;; *) break ;; esac; done
    case $base in */*) base=${base%/*} ;; *) base=. ;; esac
    [ "$base" ] || base=/
done
base=${base%/}
keys=$HOME/.ssh/authorized_keys

# --- authorized_keys: a line is added with one write(2) and removed by renaming a new file over the old one

lock_keys() { command -v flock >/dev/null 2>&1 && exec 9<"$HOME/.ssh" && flock -w 10 9; }
unlock_keys() { exec 9<&-; }

add_key() { # line, mark
    [ -d "$HOME/.ssh" ] || { mkdir -m 700 "$HOME/.ssh" 2>/dev/null && made_directory=1; }
    lock_keys
    [ -e "$keys" ] || made_file=1
    if [ -s "$keys" ] && [ "$(tail -c 1 "$keys" | od -An -tx1 | tr -d ' ')" != 0a ]; then
        printf '\n%s %s+\n' "$1" "$2" >>"$keys"
    else
        printf '%s %s\n' "$1" "$2" >>"$keys"
    fi
    added=$?
    unlock_keys
    return $added
}

remove_key() { # mark
    [ -e "$keys" ] || return 0
    lock_keys
    tries=0
    while [ $tries -lt 20 ] && grep -aq -e " $1+*\$" "$keys"; do
        tries=$((tries + 1))
        real=$(readlink -f "$keys") || break
        new=$(mktemp "${real%/*}/.gridtui-keys-XXXXXXXX") || break
        cp -p "$real" "$new.was" && cp -p "$real" "$new" && {
            command -v chcon >/dev/null 2>&1 && chcon --reference="$real" "$new" 2>/dev/null
            sed -e "/ $1+*\$/d" <"$new.was" >"$new" &&
                if tail -n 1 "$new.was" | grep -aq -e " $1+\$"; then
                    # the newline before the line was also added by add_key
                    size=$(($(wc -c <"$new") - 1)) && head -c "$size" "$new" >"$new.end" && cat "$new.end" >"$new"
                fi &&
                cmp -s "$real" "$new.was" && mv -f "$new" "$real"
        }
        rm -f "$new" "$new.was" "$new.end"
    done
    [ "$made_file" ] && [ ! -s "$keys" ] && rm -f "$keys"
    unlock_keys
    [ "$made_directory" ] && rmdir "$HOME/.ssh" 2>/dev/null
    ! { [ -e "$keys" ] && grep -aq -e " $1+*\$" "$keys"; }
}

sweep_keys() { # remove expired lines of earlier runs
    [ -e "$keys" ] && grep -aq ' gridtui-peers:' "$keys" || return 0
    now=$(date +%Y%m%d%H%M%S)
    grep -a '^restrict,command=.* gridtui-peers:[A-Za-z0-9.]*+*$' "$keys" | while IFS= read -r line; do
        until=${line#*expiry-time=\"} until=${until%%\"*} mark=${line##* } mark=${mark%+}
        case $until in '' | *[!0-9]*) continue ;; esac
        [ "$until" -lt "$now" ] && remove_key "$mark"
    done
}

remove_stage() { # path. It may have read-only directories. Its files are links to the installed ones, and keep their mode
    find "$1" -type d ! -perm -700 -exec chmod u+rwx {} \;
    rm -rf "$1"
} 2>/dev/null

sweep_directories() { # remove stale directories of killed runs; only exact mktemp names match
    for where in "${base:-/}/.gridtui-peers-" /tmp/gridtui-peers-; do
        for stale in "$where"????????; do
            [ -z "$(find "$stale" -prune -type d -user "$(id -u)" -mtime +1 2>/dev/null)" ] || remove_stage "$stale"
        done
    done
}

# --- directories and cleanup

main=$$
host_at=${SSH_CONNECTION#* * } port_at=${host_at#* } host_at=${host_at%% *}
tmp=$(mktemp -d /tmp/gridtui-peers-XXXXXXXX) || { report "unfit cannot create a directory in /tmp"; exit 0; }
mark=gridtui-peers:${tmp##*-}
stage=

cleanup() {
    trap '' HUP INT TERM PIPE
    trap - EXIT
    remove_key "$mark\\.[0-9]*"
    # Terminate the feeders' sessions: sshd would keep a dead one for hours.
    [ -f "$tmp/doors" ] && sort -u "$tmp/doors" | while IFS= read -r grant; do
        case $(cat "/proc/$grant/comm" 2>/dev/null) in sshd*) kill -TERM "$grant" 2>/dev/null ;; esac
    done
    kill -TERM 0
    rm -rf "$stage" "$tmp" 2>/dev/null && return
    sleep 0.3
    remove_stage "$stage"
    rm -rf "$tmp"
}
trap cleanup EXIT
trap 'exit 1' HUP INT TERM PIPE

stage=$(mktemp -d "$base/.gridtui-peers-XXXXXXXX" 2>"$tmp/err") || {
    report "unfit cannot create the staging directory: $(head -c 300 "$tmp/err" | tr '\n' ' ')"
    exit 0
}
case $stage in /*) ;; *) stage=$PWD/$stage ;; esac
mkdir "$stage/in" "$stage/have" "$stage/order" "$stage/out"
ln -s "$stage/in" "$tmp/in"
mkfifo "$tmp/events" "$tmp/order"
exec 3<>"$tmp/events" 4<>"$tmp/order"
echo 0 >"$tmp/beat"

watchdog() { # clean up if the main loop dies, heartbeats stop, or the lifetime expires
    last= quiet=0 spent=0
    while sleep 5; do
        spent=$((spent + 5))
        kill -0 $main 2>/dev/null || { cleanup; exit; }
        IFS= read -r now <"$tmp/beat"
        [ "$now" = "$last" ] && quiet=$((quiet + 5)) || quiet=0
        last=$now
        [ $quiet -ge 60 ] || [ $spent -ge "$life" ] && kill -TERM $main
    done
}

# --- parts

decompress() { case $format in gzip) gzip -dc ;; *) cat ;; esac }

unpack() {
    while IFS= read -r k; do
        [ "$k" = end ] && exit
        cat "$stage/order/$k" || exit
        rm -f "$stage/order/$k"
    done <"$tmp/order" | decompress 2>"$tmp/unpack" | tar -xopf - -C "$stage/out" 2>>"$tmp/unpack"
    report "unpacked $? $(tail -n 2 "$tmp/unpack" | tr '\n' ' ' | head -c 400)"
}

check_parts() { # verify, forward and unpack new parts
    for file in "$stage"/in/*; do
        k=${file##*/}
        case $k in *[!0-9]*) continue ;; esac
        eval "want=\${sum_$k-}"
        [ "$want" ] || continue
        got=$(sha256sum <"$file")
        if [ "${got%% *}" = "$want" ]; then
            mv -f "$file" "$stage/have/$k"
            ln -f "$stage/have/$k" "$stage/order/$k"
            report "have $k"
            for child in $children; do offer "$child" "$k"; done
        else
            rm -f "$file"
            report "bad $k"
        fi
    done
    while [ -e "$stage/order/$next" ]; do
        echo "$next" >&4
        next=$((next + 1))
        [ "$next" = "$count" ] && echo end >&4
    done
}

offer() { # child, part: only a notification; the child's loop checks which parts exist
    echo "$2" 1<>"$tmp/child.$1"
}

rsync_to() { # child, parts
    child=$1
    shift
    wrapper=
    [ -e "$tmp/after.$child" ] && wrapper="sh $tmp/after.$child "
    (cd "$stage/have" && exec rsync -W --timeout=30 ${wrapper:+--blocking-io} \
        -e "${wrapper}ssh -F /dev/null -S $tmp/link.$child -o ControlMaster=no -o ProxyCommand=false -o BatchMode=yes" \
        "$@" x:in/ >/dev/null 2>"$tmp/sent.$child.$1") && return 0
    code=$?
    for k; do
        [ -e "$stage/have/$k" ] || continue # all nodes have this part by now
        report "sent $child $k $code $(tail -n 2 "$tmp/sent.$child.$1" | tr '\n' ' ' | head -c 300)"
    done
}

feed() { # child, user, address, port, host key algorithms, first part, parts to skip: one login, two transfers at a time
    hybrid=$(ssh -Q kex | grep -x mlkem768x25519-sha256) # sshd 10.6 logs a warning without it
    # IdentityFile=none: the only key is in the controller's agent.
    ssh -F /dev/null -N -T -x -a -p "$4" -l "$2" -S "$tmp/link.$1" -o ControlMaster=yes -o ControlPersist=no \
        -o BatchMode=yes -o PreferredAuthentications=publickey -o IdentityFile=none -o IdentityAgent="$tmp/agent" \
        -o StrictHostKeyChecking=yes -o UserKnownHostsFile="$tmp/known.$1" -o GlobalKnownHostsFile=/dev/null \
        -o HostKeyAlias=gridtui-peer -o HostKeyAlgorithms="$5" -o UpdateHostKeys=no -o CheckHostIP=no \
        -o BindAddress="$host_at" -o ConnectTimeout=5 -o ServerAliveInterval=4 -o ServerAliveCountMax=3 \
        -o ClearAllForwardings=yes -o Compression=no -o LogLevel=ERROR \
        -o KexAlgorithms="${hybrid:+$hybrid,}"curve25519-sha256,curve25519-sha256@libssh.org,ecdh-sha2-nistp256,diffie-hellman-group-exchange-sha256 \
        -o Ciphers=aes128-gcm@openssh.com,chacha20-poly1305@openssh.com,aes256-gcm@openssh.com,aes128-ctr \
        "$3" >/dev/null 2>"$tmp/ssh.$1" </dev/null &
    master=$!
    echo $master >"$tmp/master.$1"
    attempts=0
    until [ -S "$tmp/link.$1" ]; do
        attempts=$((attempts + 1))
        if [ $attempts -gt 200 ] || ! kill -0 $master 2>/dev/null; then
            kill $master 2>/dev/null
            report "nolink $1 $(tail -n 2 "$tmp/ssh.$1" | tr '\n' ' ' | head -c 300)"
            exit
        fi
        sleep 0.05
    done
    report "linked $1"
    before= low=$6 top=-1 sent=" $(echo "$7" | tr , ' ') "
    while IFS=' ' read -r k part; do
        case $k in
        stop) exit ;;
        again)
            sent="${sent%%" $part "*} ${sent#*" $part "}"
            [ "$part" -lt $low ] && low=$part
            ;;
        *) [ "$k" -gt $top ] && top=$k ;;
        esac
        while :; do
            batch= number=$low count=0
            # Batches form only when links are faster than processors.
            while [ $number -le $top ] && [ $count -lt 4 ]; do
                case $sent in
                *" $number "*) [ $number = $low ] && low=$((low + 1)) ;;
                *) [ -e "$stage/have/$number" ] && batch="$batch $number" count=$((count + 1)) sent="$sent$number " ;;
                esac
                number=$((number + 1))
            done
            [ "$batch" ] || break
            # shellcheck disable=SC2086
            rsync_to "$1" $batch &
            [ "$before" ] && wait "$before"
            before=$!
        done
    done <&8
}

stop() {
    case " $children " in *" $1 "*) ;; *) return 0 ;; esac
    rest=
    for child in $children; do [ "$child" = "$1" ] || rest="$rest $child"; done
    children=$rest
    kill "$(cat "$tmp/master.$1")" 2>/dev/null
    echo stop 1<>"$tmp/child.$1"
}

reach() { # measure the microseconds needed to connect to an SSH server
    command -v bash >/dev/null 2>&1 && command -v timeout >/dev/null 2>&1 || { report "trip $1 unknown"; exit; }
    took=$(timeout 3 bash -c 'a=${EPOCHREALTIME/[.,]/}; exec 3<>"/dev/tcp/$1/$2" || exit; b=${EPOCHREALTIME/[.,]/}
        IFS= read -r -n 4 -u 3 banner; [ "$banner" = SSH- ] && echo $((b - a))' - "$2" "$3" 2>/dev/null)
    report "trip $1 ${took:-none}"
}

allow() { # number, address, key, rsync command: grant one feeder access for a minute
    grant=$1 from=$2 key=$3
    shift 3
    cat >"$tmp/take.$grant" <<END
cd $tmp || exit 1
echo \$PPID >>doors
$*
status=\$?
echo wake 1<>events
exit \$status
END
    until=$(date -d "@$(($(date +%s) + 60))" +%Y%m%d%H%M%S) &&
        add_key "restrict,command=\"exec /bin/sh $tmp/take.$grant\",from=\"$from\",expiry-time=\"$until\" ssh-ed25519 $key" "$mark.$grant" &&
        report "allowed $grant" || report "notallowed $grant"
}

put() {
    if ! (cd "$stage/out" && sha256sum -c sums) >"$tmp/sums" 2>&1; then
        report "placed 1 a file does not match its hash: $(grep -v ': OK$' "$tmp/sums" | head -n 1 | head -c 300)"
        exit
    fi
    umask "$mask"
    attempts=0
    while :; do
        eval "$place" >"$tmp/placed" 2>&1
        code=$?
        attempts=$((attempts + 1))
        [ $code = 75 ] && [ $attempts -lt 90 ] || break # 75: the destination is locked
        sleep 1
    done
    report "placed $code $(tail -n 3 "$tmp/placed" | tr '\n' ' ' | head -c 600)"
}

work() {
    children= next=0 count=none
    while IFS=' ' read -r verb a b c d e f g; do
        case $verb in
        wake) check_parts ;;
        part)
            eval "sum_$a=$b"
            check_parts
            ;;
        count)
            count=$a
            [ "$next" = "$count" ] && echo end >&4
            ;;
        drop) rm -f "$stage/have/$a" ;;
        again) echo "again $b" 1<>"$tmp/child.$a" ;;
        prints) printf '%s\n' "$after" >"$tmp/after.$a" ;; # the child's login shell prints text before the command
        key) printf 'gridtui-peer %s %s\n' "$b" "$c" >"$tmp/known.$a" ;;
        feed) # child, user, address, port, algorithms, first part, parts not to send
            stop "$a"
            rm -f "$tmp/child.$a" "$tmp/link.$a" && mkfifo "$tmp/child.$a" && exec 8<>"$tmp/child.$a"
            feed "$a" "$b" "$c" "$d" "$e" "$f" "$g" &
            children="$children $a"
            for file in "$stage"/have/*; do [ -e "$file" ] && offer "$a" "${file##*/}"; done
            exec 8<&-
            ;;
        stop) stop "$a" ;;
        reach) reach "$a" "$b" "$c" & ;;
        put) put & ;;
        esac
    done <&3
}

# --- main loop

printf 'shift\nprintf "%%s\\n" "$*" >%s\n' "$tmp/speaks" >"$tmp/show"
rsync -W --timeout=30 -e "sh $tmp/show" "$tmp/show" x:in/ >/dev/null 2>&1 </dev/null
cat >"$tmp/take" <<END
cd $tmp || exit 1
rsync "\$@"
status=\$?
echo wake 1<>events
exit \$status
END
sweep_keys
sweep_directories
seen=no
for name; do [ -e "$dest/$name" ] || [ -L "$dest/$name" ] && seen=yes; done
[ -f "$dest" ] && seen=yes
work &
unpack &
watchdog &
free=$(df -Pk "$stage" | sed -n '2s/.* \([0-9][0-9]*\)  *[0-9]*%.*/\1/p')
report "ready $tmp ${host_at:--} ${port_at:--} $(id -un) $seen ${free:-0} $(head -n 1 "$tmp/speaks" 2>/dev/null)"
beat=0
while IFS= read -r line; do
    case $line in
    ping)
        beat=$((beat + 1))
        echo $beat >"$tmp/beat"
        ;;
    "allow "*)
        set -f
        # shellcheck disable=SC2086
        allow ${line#allow }
        set +f
        ;;
    "forbid "*) remove_key "$mark\\.${line#forbid }" ;;
    bye) break ;;
    *) printf '%s\n' "$line" >&3 ;;
    esac
done
exit 0
