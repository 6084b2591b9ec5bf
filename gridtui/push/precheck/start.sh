# Begin a precheck on a node: say who has logged in, and then run the standard input in a shell, as root if possible.
# script.py runs this. Its input is questions.sh, followed by calls of the functions there.
#
# Arguments: a marker that begins the output, and the way to become root:
#   none                            do not try
#   sudo                            use sudo without a password
#   password AS_ROOT AS_LOGIN       the input begins with sudo's password. The two arguments are commands that skip it
#                                   and run the rest of the input, one through sudo and the other without.
marker=$1
method=$2

# Print $marker and seven facts about the login, each followed by a NUL. `Login` in script.py has the same order.
print_login() {
    # SSH_CONNECTION is "CLIENT_ADDRESS CLIENT_PORT SERVER_ADDRESS SERVER_PORT".
    local port="${SSH_CONNECTION##* }"
    local without_port="${SSH_CONNECTION% *}"
    local address="${without_port##* }"
    # A group's name may have spaces, as in `domain users`. busybox lacks -z.
    local groups
    groups=$(id -Gnz 2>/dev/null | tr '\0' '\n')
    [ -n "$groups" ] || groups=$(id -Gn | tr ' ' '\n')
    printf '%s\0' "$marker" "$(id -un)" "$(id -u)" "$HOME" "$(id -g)" "$groups" "$port" "$address"
}

# Run the standard input as root. Fail if sudo does not allow that without a password.
run_input_with_sudo() {
    # sudoers may allow only rsync. Unlike a refused command, the question `sudo -l` alarms no administrator.
    sudo -n -l /bin/sh >/dev/null || return 1
    sudo -n /bin/sh -s
}

print_login

# If sudo refuses, the login answers the questions as far as it can.
case $method in
    password)
        as_root=$3
        as_login=$4
        eval "$as_root" || eval "$as_login"
        ;;
    sudo) run_input_with_sudo || /bin/sh -s ;;
    none) /bin/sh -s ;;
esac 2>/dev/null
