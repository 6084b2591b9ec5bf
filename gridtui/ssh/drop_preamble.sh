# Run a command, usually ssh, and drop its output up to and including the line that ends with the marker.
#
# A login shell may print a greeting before the remote command begins, which would confuse rsync. So the remote command
# prints a marker first, and rsync starts its ssh through this script (see preamble.py).
#
# The arguments are the command. The exit status is that of the command, or 255 if it is unknown.
# preamble.py sets $marker before this text.
# shellcheck disable=SC2154

# Run the command in the arguments, and write its exit status to descriptor 4. The command inherits neither 3 nor 4.
run_and_report_status() {
    "$@" 3>&- 4>&-
    echo $? >&4
}

# Copy standard input to standard output, beginning after the line that ends with $marker.
# `read` never reads past its line, so `cat` gets all the rest.
copy_after_marker() {
    local line
    while IFS= read -r line; do
        case $line in
            *"$marker") exec cat ;;
        esac
    done
}

# A pipeline has the status of its last command, but we need that of the first. It comes back through descriptor 4,
# which $(...) captures. Meanwhile, the filtered output goes to descriptor 3, which is our real standard output.
exec 3>&1
status=$(
    {
        run_and_report_status "$@" | copy_after_marker >&3 4>&-
    } 4>&1
)
exit "${status:-255}"
