# Run OpenSSH's sftp-server, wherever the distribution has put it. Exits silently if there is none.
# transfer.py runs this on a node whose login shell prints text, which breaks sshd's own SFTP subsystem.
for directory in /usr/lib/openssh /usr/libexec/openssh /usr/lib/ssh /usr/libexec /usr/lib; do
    if [ -x "$directory/sftp-server" ]; then
        exec "$directory/sftp-server"
    fi
done
