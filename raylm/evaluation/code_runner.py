"""The process in which code_execution.py runs a program: `python -I code_runner.py PIPE SECONDS [read-only]`.

Standard input has a random token and then the program. The token is written to the file descriptor PIPE after the last
line of the program. Until then it is only on the stack of the interpreter, which Python's introspection does not show.
This file imports nothing from raylm.
"""

import os
import resource
import sys
import types

TOKEN_BYTES = 32
_MEMORY_BYTES = 4 * 2**30
_FILE_BYTES = 2**26

# Constants of Linux, which are the same on x86 and ARM.
_SYS_MOUNT_SETATTR = 442
_AT_FDCWD = -100
_AT_RECURSIVE = 0x8000
_MOUNT_ATTR_RDONLY = 1
_CLONE_NEWUSER = 0x10000000


def main() -> None:
    """Applies the limits, runs the program and reports whether it finished."""
    pipe = int(sys.argv[1])
    seconds = int(sys.argv[2])
    if sys.argv[3:]:
        _make_files_read_only()
    resource.setrlimit(resource.RLIMIT_AS, (_MEMORY_BYTES, _MEMORY_BYTES))
    resource.setrlimit(resource.RLIMIT_CPU, (seconds, seconds))
    resource.setrlimit(resource.RLIMIT_FSIZE, (_FILE_BYTES, _FILE_BYTES))
    get_pid = os.getpid  # the program can replace the attribute
    first_pid = get_pid()

    def report(token: bytes, _: types.ModuleType) -> None:
        if get_pid() == first_pid:  # with forks, a program could try several solutions
            os.write(pipe, token)
        os._exit(0)

    # unittest, doctest and pickle look for the classes and functions of the program in this module.
    program = types.ModuleType("__main__")
    sys.modules["__main__"] = program
    sys.argv = ["program"]

    def run_program() -> types.ModuleType:
        exec(compile(sys.stdin.buffer.read().decode(), "program", "exec"), vars(program))
        return program

    # A variable with the token would be visible to the program.
    report(os.read(0, TOKEN_BYTES), run_program())


def _make_files_read_only() -> None:
    """Makes all mounts read-only, except for an empty working folder and /dev/shm in memory. Needs Linux 5.12, and new
    user and mount namespaces.

    Raises:
        OSError: The system doesn't allow it.
    """
    import ctypes

    libc = ctypes.CDLL(None, use_errno=True)

    def check(status: int) -> None:
        if status != 0:
            raise OSError(ctypes.get_errno(), "cannot change the mounts")

    attributes = (ctypes.c_uint64 * 4)(_MOUNT_ATTR_RDONLY)
    size = ctypes.c_size_t(ctypes.sizeof(attributes))
    check(libc.syscall(_SYS_MOUNT_SETATTR, _AT_FDCWD, b"/", _AT_RECURSIVE, attributes, size))
    folder = os.getcwdb()
    for path in (folder, b"/dev/shm"):  # multiprocessing needs the second
        check(libc.mount(b"tmpfs", path, b"tmpfs", ctypes.c_ulong(0), b"size=%d" % (4 * _FILE_BYTES)))
        if path == folder:  # before the next mount, which hides a folder in /dev/shm
            os.chdir(folder)
    check(libc.unshare(_CLONE_NEWUSER))  # a nested namespace has no right to undo this


if __name__ == "__main__":
    main()
