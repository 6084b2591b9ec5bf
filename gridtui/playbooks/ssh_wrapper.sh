# The program that Ansible runs in place of ssh, on the controller, with ssh's arguments. invocation.py writes it to the
# run's scratch directory, after a `#!` line and a line that sets $output_mark.
#
# It strips whatever the node's login shell prints before a command's output. Ansible reads paths and file contents from
# that output, so a noisy .bashrc would corrupt them. The node first prints $output_mark, and all up to that is dropped.
#
# If the first command of a connection finds the shell silent, the wrapper creates the file CONTROL_PATH.silent. Later
# commands of that connection then go straight to ssh.
# shellcheck disable=SC2154 # invocation.py sets $output_mark

MAX_BANNER_LENGTH=9999
NEWLINE='
'

# Succeeds if the text contains $output_mark.
has_mark() {
    case $1 in
        *"$output_mark"*) return 0 ;;
        *) return 1 ;;
    esac
}

# Copies the input, but drops the "banner": all lines up to and including the one with $output_mark.
# If the mark never comes, it prints the banner instead, because that explains why the account cannot run commands.
# It is meant for the end of a pipeline: it replaces or ends its shell.
strip_banner() {
    IFS= read -r line
    case $line in
        "$output_mark"*)
            # Nothing came before the mark, so later commands of this connection need no filter. Leave a note for them
            # next to the connection's socket. $control_path is empty if we do not know that socket.
            if [ -n "$control_path" ]; then
                : >"$control_path.silent"
            fi
            ;;
    esac

    banner=$line
    until has_mark "$line"; do
        if ! IFS= read -r line; then
            # The input has ended without the mark. $line has what followed the last line break.
            printf '%s\n' "$banner" "$line"
            exit
        fi
        if [ ${#banner} -le $MAX_BANNER_LENGTH ]; then
            banner=$banner$NEWLINE$line
        fi
    done
    exec cat
}

# Runs ssh with the given arguments, and writes its exit status to descriptor 4. ssh inherits neither 3 nor 4.
run_ssh() {
    ssh "$@" 3>&- 4>&-
    echo $? >&4
}

control_path=''
for argument; do
    case $argument in
        -O) exec ssh "$@" ;; # a request to the master connection, which runs no command
        ControlPath=*) control_path=${argument#ControlPath=} ;;
    esac
done

# Skip ssh's options. The letters are those that take a value. Ansible leaves two words: the host and one command.
# A command of several words comes from another program, such as Mitogen or rsync, and is left alone.
while getopts :B:b:c:D:E:e:F:I:i:J:L:l:m:o:P:p:Q:R:S:W:w: _; do
    :
done
words_after_host=$(($# - OPTIND))
if [ $words_after_host != 1 ]; then
    exec ssh "$@"
fi

# Remove the double quotes around the path.
control_path=${control_path#\"}
control_path=${control_path%\"}
case $control_path in
    *%*) control_path='' ;; # only ssh can expand tokens such as %C
esac
if [ -n "$control_path" ] && [ -e "$control_path.silent" ]; then
    exec ssh "$@"
fi

# Make the last argument, the command, print the mark first. sh cannot assign to an argument, so each one is moved
# from the front of the list to its end.
arguments_left=$#
for argument; do
    arguments_left=$((arguments_left - 1))
    if [ $arguments_left -eq 0 ]; then
        argument="/bin/sh -c 'echo $output_mark'$NEWLINE$argument"
    fi
    set -- "$@" "$argument"
    shift
done

# A pipeline has the exit status of its last command, but Ansible needs that of ssh. So $(...) captures the status
# through descriptor 4, while the output goes through descriptor 3 to our own standard output.
exec 3>&1
status=$({ run_ssh "$@" | strip_banner >&3 4>&-; } 4>&1)
exit "${status:-255}" # 255 is ssh's status for its own errors
