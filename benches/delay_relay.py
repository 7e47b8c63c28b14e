"""A UDP relay that delays the packets between one node and its peers. It needs Linux.

usage: delay_relay.py DELAY_MS PUBLIC_PORT:PRIVATE_PORT...

Each node listens on its private port, and the relay on its public port. The links of the last node
get the one-way delay. Packets of clients and between the other nodes are forwarded immediately.

Unlike quorate-shaper, the relay forwards each batch of packets (UDP GSO) with one system call, so
it takes little CPU time from the nodes.
"""

import selectors
import socket
import struct
import sys
import time
from collections import deque

HOST = "127.0.0.1"
# From linux/udp.h.
UDP_SEGMENT = 103
UDP_GRO = 104
# The same size as in the nodes.
SOCKET_BUFFER_BYTES = 4 << 20


class Relay:
    def __init__(self, delay_seconds, public_ports):
        """`public_ports` maps each node's private port to its public port."""
        self.delay_seconds = delay_seconds
        self.selector = selectors.DefaultSelector()
        # For the port of each node and client, the socket at which the others see it.
        self.proxies = {}
        self.delayed = deque()
        for private, public in public_ports.items():
            self.add_proxy(private, public)
        *peers, distant = public_ports
        self.slow_links = {(peer, distant) for peer in peers} | {(distant, peer) for peer in peers}

    def add_proxy(self, port, proxy_port=0):
        proxy = socket.socket(type=socket.SOCK_DGRAM)
        proxy.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, SOCKET_BUFFER_BYTES)
        proxy.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, SOCKET_BUFFER_BYTES)
        proxy.setsockopt(socket.SOL_UDP, UDP_GRO, 1)
        proxy.bind((HOST, proxy_port))
        self.selector.register(proxy, selectors.EVENT_READ, port)
        self.proxies[port] = proxy

    def receive(self, proxy, destination):
        data, control, _, (_, source) = proxy.recvmsg(1 << 16, socket.CMSG_SPACE(4))
        if source not in self.proxies:
            self.add_proxy(source)
        # The only control message is the packet size of a batch.
        segmentation = [
            (socket.SOL_UDP, UDP_SEGMENT, struct.pack("H", *struct.unpack("i", size)))
            for _, _, size in control
        ]
        message = ([data], segmentation, 0, (HOST, destination))
        if (source, destination) in self.slow_links:
            self.delayed.append((time.monotonic() + self.delay_seconds, source, message))
        else:
            self.proxies[source].sendmsg(*message)

    def run(self):
        while True:
            timeout = self.delayed[0][0] - time.monotonic() if self.delayed else None
            for key, _ in self.selector.select(timeout):
                self.receive(key.fileobj, key.data)
            while self.delayed and self.delayed[0][0] <= time.monotonic():
                _, source, message = self.delayed.popleft()
                self.proxies[source].sendmsg(*message)


def main():
    delay_ms, *nodes = sys.argv[1:]
    pairs = [node.split(":") for node in nodes]
    public_ports = {int(private): int(public) for public, private in pairs}
    Relay(float(delay_ms) / 1000, public_ports).run()


if __name__ == "__main__":
    main()
