# The first line of a probe channel's input. It reads the probe loop, which follows it in the input, and runs it.
# `COMMAND` in frame.py starts the shell that runs this. loop.py sets $size to a little less than the loop's length.
# Keep this short, because it is itself read byte by byte.
# shellcheck disable=SC2034,SC2154

# bash handles long texts much faster in this locale.
LC_ALL=C

# `read` makes a system call for each byte, which would cost more than all probes. dd makes only one. It stops before
# the end of the loop, so it cannot take a request that follows.
# It only gets what has arrived, and the SSH server Dropbear accepts 24 kB at a time. So it has a second try.
loop=
# `left` is the number of bytes still to read. Below 1000, starting dd is not worth it. `command -p` uses the system's
# default PATH.
for try in 1 2; do
    left=$((size - ${#loop}))
    [ "$left" -lt 1000 ] || loop=$loop$(command -p dd bs="$left" count=1 2>/dev/null)
done

# Read the rest, or everything if dd is missing. This drops newlines, but the loop also works without them.
# The last line of the loop ends with `#end`.
rest=
while IFS= read -r line; do
    rest=$rest$line
    case $line in
        *'#end') break ;;
    esac
done
eval "$loop$rest"
