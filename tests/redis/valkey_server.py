"""A process of Valkey on loopback. It needs no packages."""

import subprocess
import tempfile
import time
from pathlib import Path

from nodes import free_ports


class Valkey:
    """Entering `with` starts an empty server, and leaving it stops the server.

    `{port}` in an option stands for the port, as in `"--port", 0, "--tls-port", "{port}"`.
    """

    def __init__(self, binary, *options):
        self.port = free_ports(2)
        self.url = f"redis://127.0.0.1:{self.port}"
        self.command = [binary, "--bind", "127.0.0.1", "--port", str(self.port), "--save", ""]
        # The default port of the cluster bus may be an ephemeral one that is in use.
        self.command += ["--cluster-port", str(self.port + 1)]
        self.command += [str(option).replace("{port}", str(self.port)) for option in options]

    def __enter__(self):
        self.temporary = tempfile.TemporaryDirectory(prefix="valkey-")
        log = Path(self.temporary.name, "log")
        with open(log, "wb") as output:
            self.process = subprocess.Popen(
                self.command, cwd=self.temporary.name, stdout=output, stderr=output
            )
        deadline = time.monotonic() + 30
        while "Ready to accept connections" not in (text := log.read_text()):
            if self.process.poll() is not None or time.monotonic() > deadline:
                self.__exit__()
                raise RuntimeError(f"Valkey did not start:\n{text}")
            time.sleep(0.02)
        return self

    def __exit__(self, *_):
        self.process.kill()
        self.process.wait()
        self.temporary.cleanup()
