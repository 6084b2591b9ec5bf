# Store the program uv, which arrives on standard input, where environment.sh looks for it.
# environments.py runs this script on the nodes whose Python cannot create an environment by itself.
#
# $1 is the size of the program in bytes. The exit status is 0 if it was stored.
expected_size=$1
folder=/var/tmp/gridtui-python-uv-$(id -u)
partial=uv.$$

# Anyone can write to /var/tmp, so use the folder only if it is our own.
mkdir -m 700 "$folder" 2>/dev/null
if [ ! -O "$folder" ] || [ -L "$folder" ]; then
    exit 1
fi
cd "$folder" || exit

# The file gets its name only once it is complete.
cat >"$partial" || exit
[ "$(wc -c <"$partial")" -eq "$expected_size" ] || exit
chmod 700 "$partial" || exit
mv "$partial" uv
