#!/usr/bin/env python3
"""Sends the commands that Redis clients and web frameworks send, and compares the responses.

usage: tests/redis/playback.py HOST:PORT [NAME ...]

Plays the files NAME.txt in tests/redis/playback, or all of them. A file looks like this:

    # A line that is not indented is a command, with the quotes and escapes of redis-cli.
    SET "greeting-{run}" "hello\\n"
        +OK
    # Neighbouring commands are sent together. Their responses follow in the same order.
    GET greeting-{run}
    TTL greeting-{run}
        "hello\\n"
        -1

{run} is a new word in each run. `connect` opens a new connection, and the old ones stay open.

Responses are spelled +simple, -ERR error, 1, "bulk", [array], {map}, ~[set] and >[push]. Maps and
sets are sorted. `nil` is the null of RESP2, and `null` that of RESP3, because clients expect the
right one.
<any> stands for any text, and <positive> for a number above 0.
"""

import re
import socket
import sys
import uuid
from pathlib import Path

FILES = Path(__file__).with_name("playback")
# Creating a bucket takes a while.
TIMEOUT_SECONDS = 30

QUOTED = r'"(?:\\.|[^"\\])*"'
# Quotes may contain line breaks, so that scripts stay readable.
LINE = re.compile(rf'#[^\n]*|(?:{QUOTED}|[^"\n])+', re.S)
WORD = re.compile(rf"{QUOTED}|\S+", re.S)
PLACEHOLDERS = {"<any>": ".*", "<positive>": "[1-9][0-9]*"}


class Connection:
    def __init__(self, address):
        self.socket = socket.create_connection(address, TIMEOUT_SECONDS)
        self.stream = self.socket.makefile("rb")

    def send(self, commands):
        request = b""
        for words in commands:
            request += b"*%d\r\n" % len(words)
            request += b"".join(b"$%d\r\n%b\r\n" % (len(word), word) for word in words)
        self.socket.sendall(request)

    def read_response(self):
        """Reads one response, and returns it in the spelling of the files."""
        line = self.stream.readline()
        if not line.endswith(b"\r\n"):
            raise ConnectionError("the server closed the connection")
        kind, rest = chr(line[0]), line[1:-2].decode()
        if kind in "+-":
            return kind + rest
        if kind == ":":
            return rest
        if kind == "_":
            return "null"
        if kind not in "$=*~>%":
            raise ValueError(f"unknown type of response: {line}")
        if rest == "-1":
            return "nil"
        if kind in "$=":
            text = self.stream.read(int(rest) + 2)[:-2]
            # A verbatim string is a bulk string with a format, such as `txt:`. Clients accept both.
            return spell(text if kind == "$" else text[4:])
        if kind == "%":
            pairs = (f"{self.read_response()}: {self.read_response()}" for _ in range(int(rest)))
            return "{" + ", ".join(sorted(pairs)) + "}"
        items = [self.read_response() for _ in range(int(rest))]
        if kind == "~":
            items.sort()
        return kind.strip("*") + "[" + ", ".join(items) + "]"


def spell(text):
    escaped = text.decode("latin-1").encode("unicode_escape").decode()
    return '"' + escaped.replace('"', '\\"') + '"'


def words(line):
    """Splits a command, and replaces its escapes."""
    return [
        word[1:-1].encode().decode("unicode_escape").encode("latin-1")
        if word[0] == '"'
        else word.encode()
        for word in WORD.findall(line)
    ]


def exchanges(text):
    """Yields commands that are sent together, as (line number, text), and their responses."""
    commands, responses = [], []
    for match in LINE.finditer(text):
        line = match[0]
        if line.startswith("#") or not line.strip():
            continue
        if line[0].isspace():
            responses.append(line.strip())
            continue
        if responses:
            yield commands, responses
            commands, responses = [], []
        commands.append((text.count("\n", 0, match.start()) + 1, line.strip()))
    yield commands, responses


def agrees(expected, received):
    pattern = re.escape(expected)
    for placeholder, meaning in PLACEHOLDERS.items():
        pattern = pattern.replace(re.escape(placeholder), meaning)
    return re.fullmatch(pattern, received, re.S)


def play(path, address):
    """Plays one file, and returns the number of responses that differ."""
    text = path.read_text().replace("{run}", uuid.uuid4().hex)
    connections = [Connection(address)]
    played = differences = 0
    for commands, responses in exchanges(text):
        if commands[0][1] == "connect":
            connections.append(Connection(address))
            commands = commands[1:]
        if len(commands) != len(responses):
            raise ValueError(f"{path}:{commands[0][0]}: each command needs one response")
        connections[-1].send(words(command) for _, command in commands)
        for (number, command), expected in zip(commands, responses, strict=False):
            try:
                received = connections[-1].read_response()
            except OSError as error:
                print(f"{path}:{number}: {command}\n  {error}")
                return differences + 1
            played += 1
            if not agrees(expected, received):
                differences += 1
                print(f"{path}:{number}: {command}\n  expected: {expected}\n  received: {received}")
    print(f"{path.stem}: {played} responses, {differences} unexpected")
    return differences


def main():
    if len(sys.argv) < 2 or sys.argv[1].startswith("-"):
        sys.exit(__doc__)
    host, port = sys.argv[1].rsplit(":", 1)
    paths = [FILES / f"{name}.txt" for name in sys.argv[2:]] or sorted(FILES.glob("*.txt"))
    if sum([play(path, (host, int(port))) for path in paths]):
        sys.exit(1)


if __name__ == "__main__":
    main()
