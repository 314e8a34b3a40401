"""Imports the large libraries once, and runs each command of ``client.py`` in a fork.

A fork waits for its threads and calls its exit handlers, but skips the unloading of modules, which takes seconds.
"""

import atexit
import fcntl
import gc
import json
import os
import runpy
import signal
import socket
import sys
import threading
from contextlib import suppress
from importlib import import_module
from multiprocessing.connection import wait
from types import ModuleType

LIBRARIES = (
    *("torch._dynamo", "torch.distributed.checkpoint", "torch.distributed.fsdp", "torch.distributed.run"),
    *("lightning", "hydra", "sklearn.datasets"),
)


def serve(listener):
    """Accept commands until standard input closes. Only a fork returns, with its request."""
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # leaves no zombies
    while sys.stdin not in wait([listener, sys.stdin]):
        connection, _ = listener.accept()
        if os.fork() == 0:
            listener.close()
            signal.signal(signal.SIGCHLD, signal.SIG_DFL)
            return start(connection)
        connection.close()
    os._exit(0)


def start(connection):
    """Fork the command's process, which returns its request. This process stays behind to supervise it."""
    _, received, _, _ = socket.recv_fds(connection, 1, 250)
    if not received:  # the client has taken an ordinary interpreter
        os._exit(0)
    with connection.makefile() as lines:
        request = json.loads(lines.readline())
    fork = os.fork()
    if fork == 0:
        connection.close()
        renumber(received, request["descriptors"])
        return request
    for descriptor in received:
        os.close(descriptor)
    with suppress(OSError):  # the client has been killed
        connection.sendall(f"{fork}\n".encode())

    def end_with_the_client():
        wait([connection])
        with suppress(ProcessLookupError):
            os.kill(fork, signal.SIGKILL)

    threading.Thread(target=end_with_the_client, daemon=True).start()
    code = os.waitstatus_to_exitcode(os.waitpid(fork, 0)[1])
    with suppress(OSError):
        connection.sendall(f"{code}\n".encode())
    os._exit(0)


def renumber(descriptors, numbers):
    """Give file descriptors the numbers that they have in the client."""
    aside = [fcntl.fcntl(descriptor, fcntl.F_DUPFD, max(numbers) + 1) for descriptor in descriptors]
    for descriptor in descriptors:
        os.close(descriptor)
    for descriptor, number in zip(aside, numbers, strict=True):
        os.dup2(descriptor, number)
        os.close(descriptor)


def adopt(request):
    """Take the client's environment, and repeat what a new process would have derived from it."""
    import numpy as np
    import torch
    from lightning.fabric.utilities import rank_zero

    os.chdir(request["folder"])
    os.environ.clear()
    os.environ.update(request["environment"])
    sys.path[:0] = [os.path.abspath(entry) for entry in os.environ.get("PYTHONPATH", "").split(os.pathsep) if entry]
    sys.stdout.reconfigure(write_through=request["unbuffered"])
    signal.signal(signal.SIGINT, signal.default_int_handler)  # a background job inherits that it is ignored
    sys.modules["tempfile"].tempdir = None
    rank_zero.rank_zero_only.rank = rank_zero._get_rank() or 0
    torch.default_generator.seed()
    np.random.seed()  # noqa: NPY002
    getppid, fork = os.getppid, os.getpid()
    os.getppid = lambda: parent_of(request["client"]) if os.getpid() == fork else getppid()


def parent_of(process):
    with open(f"/proc/{process}/stat") as file:
        return int(file.read().rpartition(")")[2].split()[1])


def run(first, *rest):
    """Run the program of a command line, as the interpreter does."""
    main = sys.modules["__main__"] = ModuleType("__main__")
    if first == "-m":
        sys.argv, sys.path[:0] = ["-m", *rest[1:]], [os.getcwd()]
        runpy._run_module_as_main(rest[0])
    elif first == "-c":
        sys.argv, sys.path[:0] = ["-c", *rest[1:]], [""]
        exec(compile(rest[0], "<string>", "exec"), vars(main))
    else:
        sys.argv, sys.path[:0] = [first, *rest], [os.path.dirname(os.path.realpath(first))]
        main.__file__ = os.path.abspath(first)
        with open(first, "rb") as file:
            program = compile(file.read(), main.__file__, "exec")
        exec(program, vars(main))


def exit_code_of(words):
    """Run a command line, and print an exception or a message of ``sys.exit`` as the interpreter does."""
    try:
        run(*words)
    except SystemExit as stop:
        if stop.code is None or isinstance(stop.code, int):
            return (stop.code or 0) % 256
        print(stop.code, file=sys.stderr)
        return 1
    except BaseException as error:
        sys.excepthook(type(error), error, error.__traceback__)
        return -signal.SIGINT if isinstance(error, KeyboardInterrupt) else 1
    return 0


def exit_with(code):
    """End this process; with a signal if the code is negative."""
    threading._shutdown()
    atexit._run_exitfuncs()
    for stream in (sys.stdout, sys.stderr):
        with suppress(OSError, ValueError):  # it is closed
            stream.flush()
    if code < 0:
        signal.signal(-code, signal.SIG_DFL)
        signal.raise_signal(-code)
    os._exit(code)


if __name__ == "__main__":
    del sys.path[0]  # this folder; an option such as -I would be passed on by multiprocessing
    listening, sys.executable = socket.socket(fileno=int(sys.argv[1])), sys.argv[2]
    if sys.stdin in wait([listening, sys.stdin]):
        sys.exit()
    for library in LIBRARIES:
        import_module(library)
    import_module("multiprocessing.spawn").set_executable(sys.executable)
    gc.freeze()  # or each fork would traverse, and so copy, all imported modules
    command = serve(listening)
    adopt(command)
    exit_with(exit_code_of(command["words"]))
