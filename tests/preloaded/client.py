"""Stands in for a Python process: the server's fork does the work, and this process relays signals and the exit code.

It imports only from the standard library. A command that a fork cannot imitate gets an ordinary interpreter.
"""

import json
import os
import signal
import socket
import struct
import sys
from contextlib import suppress

RELAYED = signal.SIGHUP, signal.SIGINT, signal.SIGQUIT, signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2


def inherited_descriptors():
    """Return the file descriptors that this process has received from its parent."""
    found = []
    for descriptor in map(int, os.listdir("/proc/self/fd")):
        with suppress(OSError):  # the listing's own is closed by now
            if os.get_inheritable(descriptor):
                found.append(descriptor)
    return found


def shares_namespaces(connection):
    """Return whether the server has this process's network, mounts, user and process ids."""
    server, _, _ = struct.unpack("3i", connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))
    try:
        kinds = os.listdir("/proc/self/ns")
        return all(os.readlink(f"/proc/self/ns/{kind}") == os.readlink(f"/proc/{server}/ns/{kind}") for kind in kinds)
    except OSError:
        return False


def main(address, *arguments):
    words = list(arguments)
    unbuffered = bool(os.environ.get("PYTHONUNBUFFERED"))
    while words and words[0] in ("-u", "-B"):  # from torchrun and multiprocessing
        unbuffered |= words.pop(0) == "-u"
    connection = socket.socket(socket.AF_UNIX)
    connection.connect(address)
    has_program = words and (words[0] in ("-c", "-m") or not words[0].startswith("-"))
    if not has_program or not shares_namespaces(connection):
        os.execv(sys.executable, [sys.executable, *arguments])

    descriptors = inherited_descriptors()
    request = {"words": words, "environment": dict(os.environ), "folder": os.getcwd()}
    request |= {"descriptors": descriptors, "unbuffered": unbuffered, "client": os.getpid()}
    socket.send_fds(connection, [b"\n"], descriptors)
    connection.sendall(json.dumps(request).encode() + b"\n")
    replies = connection.makefile()
    fork = int(replies.readline())

    def relay(number, _):
        with suppress(ProcessLookupError):
            os.kill(fork, number)

    for number in RELAYED:
        signal.signal(number, relay)
    code = int(replies.readline())
    if code < 0:
        with suppress(OSError):  # SIGKILL has no handler
            signal.signal(-code, signal.SIG_DFL)
        os.kill(os.getpid(), -code)
    os._exit(code)


if __name__ == "__main__":
    main(*sys.argv[1:])
