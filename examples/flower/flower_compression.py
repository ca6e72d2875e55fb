"""Compresses what the clients of Flower send: a mod for the client, and a strategy for the server.

Clients send the change of their weight matrices as packets, and keep the residuals in their state for the
next round. Vectors and integers, such as biases and BatchNorm's statistics, are sent as they are.
It is tested with Flower 1.42. Copy this file into your app, and use it like this:

    from flower_compression import Compressed, compress

    @app.train(mods=[compress])             # at the client
    def train(message, context):
        ...                                 # your training, unchanged

    strategy = Compressed()                 # at the server, in place of FedAvg
"""

import numpy as np
from flwr.app import Array, ArrayRecord
from flwr.serverapp.strategy import FedAvg

import dance

CODEC = "int8:block=64"
PACKET = "dance.codecs.packet"


def compress(message, context, call_next):
    """The client's mod, which replaces the matrices of a reply by packets."""
    start = message.content["arrays"]
    reply = call_next(message, context)
    if reply.has_error():
        return reply
    residuals = context.state.get("residuals", ArrayRecord())
    packets = ArrayRecord()
    for name, array in reply.content["arrays"].items():
        is_matrix = sum(size > 1 for size in array.shape) > 1
        if array.dtype != "float32" or not is_matrix:
            packets[name] = array
            continue
        residual = residuals[name].numpy().copy() if name in residuals else np.zeros(array.shape, "float32")
        packet = dance.encode_feedback(array.numpy() - start[name].numpy(), residual, CODEC)
        packets[name] = Array("float32", tuple(array.shape), PACKET, packet.to_bytes())
        residuals[name] = Array(residual)
    reply.content["arrays"] = packets
    context.state["residuals"] = residuals
    return reply


class Compressed(FedAvg):
    """Decodes the clients' packets. Any strategy that averages arrays can be the base class."""

    def configure_train(self, server_round, arrays, config, grid):
        self.start = arrays
        return super().configure_train(server_round, arrays, config, grid)

    def aggregate_train(self, server_round, replies):
        replies = list(replies)
        for reply in replies:
            if reply.has_error():
                continue
            for name, array in reply.content["arrays"].items():
                if array.stype != PACKET:
                    continue
                packet = dance.Packet.from_bytes(array.data, expect=(CODEC, array.shape, "float32"))
                reply.content["arrays"][name] = Array(self.start[name].numpy() + dance.decode(packet))
        return super().aggregate_train(server_round, replies)
