"""Check a URL or a TCP port from outside of its node. This package loads only if the inventory has such a check.

checks    runs one check within its time limit, and builds its result
dialer    opens a connection, directly or through the node's jump host
tls       verifies a server's certificates, and encrypts a connection
pages     requests a page, follows its redirects, and searches its text

A message never has the login, path or query of a URL, and never quotes a server's reply, which might repeat them.
"""
