"""Just enough of ZooKeeper's client protocol to make load, without a client library."""
import socket
import struct

CREATE, EXISTS, SET, CHILDREN, PING, MULTI, DESCENDANTS, CLOSE = 1, 3, 5, 8, 11, 14, 104, -11
EPHEMERAL, SEQUENTIAL = 1, 2


def text(value: str) -> bytes:
    return struct.pack(">i", len(value.encode())) + value.encode()


def creation(path: str, flags: int = 0) -> bytes:
    return text(path) + text("") + struct.pack(">ii", 1, 31) + text("world") + text("anyone") + struct.pack(">i", flags)


class Session:
    """One request at a time. It does not reconnect: a lost connection is an error."""

    def __init__(self, port: int, timeout_ms: int) -> None:
        self.socket = socket.create_connection(("127.0.0.1", port))
        self.input = self.socket.makefile("rb")
        self.exchange(struct.pack(">iqiqi", 0, 0, timeout_ms, 0, 16) + bytes(16))

    def exchange(self, frame: bytes) -> bytes:
        self.socket.sendall(struct.pack(">i", len(frame)) + frame)
        length = self.input.read(4)
        if len(length) < 4:
            raise ConnectionError("the server closed the connection")
        return self.input.read(int.from_bytes(length))

    def call(self, code: int, body: bytes = b"") -> bytes:
        reply = self.exchange(struct.pack(">ii", -2 if code == PING else 1, code) + body)
        if error := int.from_bytes(reply[12:16], signed=True):
            raise RuntimeError(f"a request of type {code} failed with {error}")
        return reply[16:]

    def create_many(self, path: str, count: int, flags: int = 0) -> None:
        """One multi of sequential znodes."""
        one = struct.pack(">i?i", CREATE, False, -1) + creation(path, flags | SEQUENTIAL)
        if self.call(MULTI, one * count + struct.pack(">i?i", -1, True, -1))[:4] != struct.pack(">i", CREATE):
            raise RuntimeError(f"a multi of {count} creations failed")

    def count_children(self, path: str) -> int:
        return int.from_bytes(self.call(EXISTS, text(path) + b"\0")[56:60])

    def drop(self) -> None:
        """As when its process dies."""
        self.input.close()
        self.socket.close()


def serves(port: int) -> bool:
    try:
        Session(port, 4000).call(CLOSE)
    except ConnectionError:
        return False
    return True
