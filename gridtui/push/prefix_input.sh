# Run ssh with the sudo password in front of rsync's data. rsync runs this on the controller, as its `--rsh`.
#
# $0 is a named pipe that already holds the password. The arguments are ssh's command line.
# A pipeline would not do: the shell would keep rsync's input open after ssh has exited.
pipe=$0

# A background command gets /dev/null as its input, so cat reads rsync's data through descriptor 3.
exec 3<&0
cat <&3 >"$pipe" 2>/dev/null &
exec "$@" <"$pipe" 3<&-
