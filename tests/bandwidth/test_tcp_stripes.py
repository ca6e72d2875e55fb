"""Messages in pieces over several connections, on loopback."""

from __future__ import annotations

import random
import socket
import struct
import threading
import time
from contextlib import contextmanager

import pytest
from processes import HANGS_S

from dance.base.tcp import stripes
from dance.base.tcp.stripes import TOKEN_NBYTES, StripeReceiver, StripeSender, read_exactly


@contextmanager
def _connected(num_stripes):
    """Yields a sender, its receiver, and the sender's sockets."""
    receiver = StripeReceiver()
    sockets = []

    def serve():
        with server.accept()[0] as sock:
            assert receiver.has_token(read_exactly(sock, TOKEN_NBYTES))
            receiver.serve(sock)

    def dial():
        threading.Thread(target=serve, daemon=True).start()
        sock = socket.create_connection(server.getsockname())
        sockets.append(sock)
        return sock

    with socket.create_server(("127.0.0.1", 0)) as server:
        sender = StripeSender(dial, receiver.token)
        sender.resize(num_stripes)
        deadline_s = time.monotonic() + HANGS_S
        while sender.num_stripes < num_stripes and time.monotonic() < deadline_s:
            time.sleep(0.001)
        try:
            yield sender, receiver, sockets
        finally:
            sender.close("the test has ended")
            receiver.close("the test has ended")


def test_messages_keep_their_bytes_in_any_order_and_after_their_sender_has_closed():
    rng = random.Random(0)
    messages = [rng.randbytes(nbytes) for nbytes in (1, 8191, 8193, 100_003, 3_000_001)]
    with _connected(4) as (sender, receiver, _):
        receiver.make_room(sum(map(len, messages)))
        for number, message in enumerate(messages):
            sender.send(number, memoryview(message))
        assert all(sender.wait(number, HANGS_S) for number in range(len(messages)))
        sender.close("it has exited")
        for number, message in reversed(list(enumerate(messages))):
            out = bytearray(len(message))
            assert receiver.take(number, memoryview(out), HANGS_S)
            assert out == message
        with pytest.raises(RuntimeError, match="closed by peer"):
            receiver.take(99, memoryview(bytearray(1)), HANGS_S)


@pytest.mark.parametrize(
    ("pieces", "problem"),
    [
        ([(0, 101, 0)], "no receive expects"),
        ([(0, 50, 50), (10, 50, 50)], "do not form a message"),
        ([(1, 100, 100)], "do not form a message"),
        ([(0, 100, 60)], "has failed"),
    ],
)
def test_a_faulty_stripe_fails_the_receive(pieces, problem):
    with _connected(2) as (_, receiver, sockets):
        receiver.make_room(100)
        for offset, nbytes, sent_nbytes in pieces:
            sockets[0].sendall(struct.pack("!QQI", 0, offset, nbytes) + bytes(sent_nbytes))
        sockets[0].shutdown(socket.SHUT_WR)
        with pytest.raises(RuntimeError, match=problem):
            receiver.take(0, memoryview(bytearray(100)), HANGS_S)


def test_stripes_that_cannot_open_are_not_used_and_warn_once(caplog, monkeypatch):
    monkeypatch.setattr(stripes, "_RETRY_S", 0.0)

    def dial():
        raise ConnectionRefusedError("a firewall")

    earlier_threads = set(threading.enumerate())
    sender = StripeSender(dial, bytes(TOKEN_NBYTES))
    sender.resize(4)
    for thread in set(threading.enumerate()) - earlier_threads:
        if thread.name == "dance-stripe":
            thread.join(HANGS_S)
    assert sender.num_stripes == 0
    assert caplog.text.count("a firewall") == 1
