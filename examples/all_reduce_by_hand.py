"""An all-reduce by hand, between processes: NumPy, queues as the network, and no torch.

    python examples/all_reduce_by_hand.py --world 4 --numel 1000003 --codec int8

Two phases: every rank encodes its array in shards, one for each rank, and sends them to their owners; an
owner decodes, adds up and encodes again in one pass (`dance.reduce`), and sends that to everybody.
"""

import argparse
import sys
import zlib
from multiprocessing import Process, Queue

import numpy as np

import dance


def exchange(rank, inboxes, outbox):
    """Sends outbox[r] to each rank r, itself included; returns what came, in order of ranks."""
    for inbox, data in zip(inboxes, outbox, strict=True):
        inbox.put((rank, data))
    messages = [inboxes[rank].get(timeout=60) for _ in inboxes]
    return [data for _, data in sorted(messages)]


def run_rank(rank, scatter_inboxes, gather_inboxes, reports, numel, codec):
    world = len(scatter_inboxes)
    # Codecs that round at random need another seed at each rank. The zeros are the run's seed and the step.
    seed = dance.derive_seed(0, 0, rank, "x", "all_reduce")
    # The inputs of the other ranks serve only to measure the error.
    inputs = [np.random.default_rng(peer).standard_normal(numel, dtype="float32") for peer in range(world)]

    # Reduce-scatter. What comes from a peer is checked before it is decoded.
    shards = np.array_split(inputs[rank], world)
    outbox = [dance.encode(shard, codec, seed=seed).to_bytes() for shard in shards]
    messages = exchange(rank, scatter_inboxes, outbox)
    expect = (codec, shards[rank].shape, "float32")
    packets = [dance.Packet.from_bytes(message, expect=expect) for message in messages]
    shard_sum = dance.reduce(packets, codec=codec, seed=seed).to_bytes()

    # All-gather. A rank decodes its own sum too, so that all end with equal bits.
    messages = exchange(rank, gather_inboxes, [shard_sum] * world)
    packets = [dance.Packet.from_bytes(message) for message in messages]
    result = np.concatenate([dance.decode(packet) for packet in packets])

    num_bytes = sum(len(outbox[peer]) + len(shard_sum) for peer in range(world) if peer != rank)
    exact_sum = sum(inputs)
    error = np.linalg.norm(result - exact_sum) / np.linalg.norm(exact_sum)
    checksum = zlib.crc32(result)
    assert "torch" not in sys.modules
    reports.put(f"rank {rank}: checksum {checksum:08x}, {num_bytes} bytes, relative error {error:.5f}")


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--world", type=int, default=4, help="ranks")
    parser.add_argument("--numel", type=int, default=1_000_003, help="float32 elements")
    parser.add_argument("--codec", default="int8")
    options = parser.parse_args()
    codec = dance.codec(options.codec)

    reports = Queue()
    scatter_inboxes = [Queue() for _ in range(options.world)]
    gather_inboxes = [Queue() for _ in range(options.world)]
    for rank in range(options.world):
        arguments = (rank, scatter_inboxes, gather_inboxes, reports, options.numel, codec)
        Process(target=run_rank, args=arguments, daemon=True).start()
    lines = [reports.get(timeout=60) for _ in range(options.world)]
    print("\n".join(sorted(lines)))


if __name__ == "__main__":
    main()
