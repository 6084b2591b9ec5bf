# The first line of a probe channel's input. It reads the probe loop, which follows it in the input, and runs it.
# `COMMAND` in frame.py starts the shell that runs this. loop.py sets $size to a little less than the loop's length.
# shellcheck disable=SC2154

# `read` makes a system call for each byte, which would cost more than all probes. dd makes only one. It stops before
# the end of the loop, so it cannot take a request that follows.
loop=$(command -p dd bs="$size" count=1 2>/dev/null)

# dd only gets what has arrived, and the SSH server Dropbear accepts 24 kB at a time.
size=$((size - ${#loop}))
if [ "$size" -gt 1000 ]; then
    loop=$loop$(command -p dd bs="$size" count=1 2>/dev/null)
fi

# Read the rest, or everything if dd is missing. This drops newlines, but the loop also works without them.
while IFS= read -r line; do
    loop=$loop$line
    case $line in
        *'#end') break ;;
    esac
done
eval "$loop"
