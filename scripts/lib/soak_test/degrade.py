"""Builds and controls degrade.c, which injects disk, clock and network faults into a process."""

import ctypes
import mmap
import subprocess
from pathlib import Path


def build_library(directory):
    """Returns the path of the library, for LD_PRELOAD."""
    library, source = directory / "degrade.so", Path(__file__).with_suffix(".c")
    subprocess.run(["cc", "-O2", "-shared", "-fPIC", "-pthread", "-o", library, source], check=True)
    return library


class Control(ctypes.Structure):
    """The faults of one process. Zero switches a fault off."""

    _fields_ = (
        ("sync_delay_us", ctypes.c_longlong),
        ("clock_offset_seconds", ctypes.c_longlong),
        ("datagram_delay_us", ctypes.c_longlong),
        # The library counts the calls that a fault has changed.
        ("affected_calls", ctypes.c_longlong),
    )

    @classmethod
    def create(cls, path):
        """Maps a new control file into memory."""
        path.write_bytes(bytes(ctypes.sizeof(cls)))
        with path.open("r+b") as file:
            return cls.from_buffer(mmap.mmap(file.fileno(), 0))
