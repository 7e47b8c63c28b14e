"""A small client that keeps the types of replies apart. It needs no packages."""

import socket


class Typed:
    """`repr` shows the type, so it differs for all replies that differ on the wire."""

    def __repr__(self):
        return f"{type(self).__name__}({super().__repr__()})"


class Error(Typed, str):
    pass


class Status(Typed, bytes):
    pass


class Double(Typed, bytes):
    pass


class Map(Typed, list):
    """Keys and values in turn."""


class Set(Typed, list):
    pass


class Push(Typed, list):
    pass


class NoArray(Typed, tuple):
    """RESP2 has a second kind of nil, for commands that return an array otherwise."""


def to_bytes(argument):
    return argument if isinstance(argument, bytes) else str(argument).encode()


def encode(*argv):
    argv = [to_bytes(argument) for argument in argv]
    return b"*%d\r\n" % len(argv) + b"".join(b"$%d\r\n%b\r\n" % (len(w), w) for w in argv)


class Client:
    def __init__(self, port):
        self.socket = socket.create_connection(("127.0.0.1", port), timeout=120)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.replies = self.socket.makefile("rb")

    def close(self):
        self.replies.close()
        self.socket.close()

    def read(self):
        line = self.replies.readline()
        if not line:
            raise ConnectionError("the connection was closed")
        kind, rest = line[:1], line[1:-2]
        match kind:
            case b"$":
                return None if rest == b"-1" else self.replies.read(int(rest) + 2)[:-2]
            case b":":
                return int(rest)
            case b"*":
                return NoArray() if rest == b"-1" else [self.read() for _ in range(int(rest))]
            case b"+":
                return Status(rest)
            case b"-":
                return Error(rest.decode(errors="replace"))
            case b"_":
                return None
            case b"#":
                return rest == b"t"
            case b",":
                return Double(rest)
            case b"%":
                return Map(self.read() for _ in range(2 * int(rest)))
            case b">":
                return Push(self.read() for _ in range(int(rest)))
            case b"~":
                return Set(self.read() for _ in range(int(rest)))
        raise ValueError(f"not a reply: {line}")

    def exchange(self, commands):
        """Sends encoded commands together, and returns their replies."""
        self.socket.sendall(b"".join(commands))
        return [self.read() for _ in commands]

    def pipeline(self, commands):
        """Like `exchange`, but no reply may be an error."""
        replies = self.exchange(commands)
        errors = [reply for reply in replies if isinstance(reply, Error)]
        assert not errors, f"{len(errors)} commands have failed: {errors[0]}"
        return replies

    def call(self, *argv):
        return self.pipeline([encode(*argv)])[0]
