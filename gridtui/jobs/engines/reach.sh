# shellcheck shell=sh disable=SC2016 # bash expands the quoted $0 and $1
# Print those addresses that this node cannot reach. ranks.py runs this before it starts a job on several nodes.
# The arguments are a port on which nothing listens, and then the addresses.
# A refused connection shows that packets get through, so the test needs no listener.

# connect_to ADDRESS PORT
# Try to connect for 5 seconds, with whichever program the node has. Prints that program's messages.
connect_to() {
    local address="$1" port="$2"
    if command -v bash >/dev/null; then
        # bash opens a TCP connection for a path /dev/tcp/ADDRESS/PORT. `:` does nothing with it.
        timeout 5 bash -c ': </dev/tcp/"$0"/"$1"' "$address" "$port"
    elif command -v ssh >/dev/null; then
        # Only the connection matters, so read no configuration, and ask no questions.
        ssh -F none -o BatchMode=yes -o ConnectTimeout=5 -p "$port" "$address" : </dev/null
    else
        busybox nc -w 5 "$address" "$port" </dev/null
    fi
}

# print_if_blocked ADDRESS PORT
# Print the address, unless it accepts or refuses the connection, or the node has no program for the test.
print_if_blocked() {
    local address="$1" port="$2" message status
    message=$(connect_to "$address" "$port" 2>&1)
    status=$?
    # 127 means "command not found".
    if [ $status = 0 ] || [ $status = 127 ]; then
        return
    fi
    case $message in
        *refused*) ;;
        *) echo "$address" ;;
    esac
}

export LC_ALL=C
port=$1
shift
for address; do
    print_if_blocked "$address" "$port" &
done
wait
