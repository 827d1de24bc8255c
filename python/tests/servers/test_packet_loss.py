"""A node that loses packets is named by `health` and stops leading, until the loss ends."""

import contextlib
import ctypes
import json
import socket
import struct
import subprocess
import threading
import time
from pathlib import Path

from conftest import CALM
from rolling_upgrade import NODES, Servers, wait_until

import evershard as es

SO_ATTACH_FILTER = 26


def drop_large_packets(connection, share):
    """Has the kernel discard this share of the arriving packets above 1,000 bytes. That needs no privileges."""
    load_length, load_random = (0x80, 0, 0, 0), (0x20, 0, 0, 0xFFFFF038)
    if_large, if_spared = (0x25, 0, 2, 1000), (0x35, 0, 1, int(share * 2**32))
    accept, drop = (0x06, 0, 0, 2**32 - 1), (0x06, 0, 0, 0)
    program = [load_length, if_large, load_random, if_spared, accept, drop]
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *step) for step in program))
    connection.setsockopt(socket.SOL_SOCKET, SO_ATTACH_FILTER, struct.pack("HP", len(program), ctypes.addressof(code)))


class LossyProxy:
    """Forwards connections to a port."""

    def __init__(self, port):
        self._listener = socket.create_server(("127.0.0.1", 0))
        self._port, self._accepted = port, []
        self.url = f"http://127.0.0.1:{self._listener.getsockname()[1]}"
        threading.Thread(target=self._accept, daemon=True).start()

    def lose(self, share):
        # A new connection inherits the listener's filter.
        drop_large_packets(self._listener, share)
        for connection in self._accepted:
            drop_large_packets(connection, share)

    def close(self):
        self._listener.shutdown(socket.SHUT_RDWR)
        for connection in (self._listener, *self._accepted):
            connection.close()

    def _accept(self):
        with contextlib.suppress(OSError):
            while True:
                self._accepted.append(outer := self._listener.accept()[0])
                threading.Thread(target=self._serve, args=(outer,), daemon=True).start()

    def _serve(self, outer):
        with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", self._port)) as inner:
            replies = threading.Thread(target=self._copy, args=(inner, outer), daemon=True)
            replies.start()
            self._copy(outer, inner)
            replies.join()

    @staticmethod
    def _copy(source, target):
        with contextlib.suppress(OSError):
            target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while data := source.recv(1 << 16):
                target.sendall(data)
        with contextlib.suppress(OSError):
            target.shutdown(socket.SHUT_RDWR)


def test_a_lossy_node_is_named_and_leads_nothing_until_the_loss_ends(binary, tmp_path):
    server = Path(binary)

    def findings():
        time.sleep(1)
        command = [server.with_name("evershardctl"), "--endpoints", servers.endpoints, "health", "--output=json"]
        output = subprocess.run(command, capture_output=True, timeout=60).stdout
        return [finding["text"] for finding in json.loads(output)["findings"]]

    def leaders():
        time.sleep(1)
        with es.connect(servers.endpoints) as cluster:
            return {shard["leader"] for shard in cluster.routing()["shards"]}

    with contextlib.closing(Servers(tmp_path)) as servers, contextlib.closing(LossyProxy(servers.ports[2])) as proxy:
        urls = {**servers.urls, 2: proxy.url}
        for node in NODES:
            servers.start(node, server, f"--advertise={urls[node]}", "--checkpoint-target=none", *CALM)
        servers.endpoints = urls[1]
        servers.ctl(server, "cluster", "init", "--shards=3", *(f"--node={node}={urls[node]}" for node in NODES))
        wait_until(lambda: 2 in leaders() and not findings(), "node 2 to lead")
        # On the loopback interface, this is about a tenth of all packets.
        proxy.lose(0.35)
        wait_until(lambda: findings() == ["node 2 loses packets on its links to nodes 1, 3"], "the finding")
        wait_until(lambda: leaders() <= {1, 3}, "node 2 to yield")
        proxy.lose(0)
        wait_until(lambda: not findings(), "the finding to end")
