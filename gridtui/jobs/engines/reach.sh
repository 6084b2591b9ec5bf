# shellcheck shell=sh disable=SC2016
# Print those addresses whose port cannot be reached. Arguments: a port on which nothing listens, then addresses.
# A refusal shows that packets get through, so the test needs no listener.
export LC_ALL=C
port=$1
shift
for address; do
    (
        if command -v bash >/dev/null; then
            said=$(timeout 5 bash -c ': </dev/tcp/"$0"/"$1"' "$address" "$port" 2>&1)
        elif command -v ssh >/dev/null; then
            said=$(ssh -F none -o BatchMode=yes -o ConnectTimeout=5 -p "$port" "$address" : 2>&1 </dev/null)
        else
            said=$(busybox nc -w 5 "$address" "$port" 2>&1 </dev/null)
        fi
        case $?$said in 0* | 127* | *refused*) ;; *) echo "$address" ;; esac
    ) &
done
wait
