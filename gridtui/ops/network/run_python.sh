# Run the Python program on standard input with these arguments. links.py uses this to run throughput.py on a node.
if ! command -v python3 >/dev/null; then
    echo "python3 is not installed" >&2
    exit 1
fi
exec python3 - "$@"
