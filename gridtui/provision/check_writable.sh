# Fails if a directory that provisioning has to change is read-only. steps.py runs it as root.
# The exit status is the number of the error EROFS.
READ_ONLY=30

for folder in /etc /var /usr; do
    if [ ! -w "$folder" ]; then
        echo "$folder is read-only" >&2
        exit $READ_ONLY
    fi
done
