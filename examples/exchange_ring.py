"""Every node of a ring sends a packet to the next one, over simulated links.

    python examples/exchange_ring.py

With a `ProcessGroupExchange()` in its place, the same code has one node in each process of a process group.
"""

import numpy as np

import dance
from dance.bandwidth import parse_links
from dance.distributed.exchange import Expected, Message, SimulatedExchange

exchange = SimulatedExchange(3, parse_links("10mbit,5ms", 3))
size = exchange.num_nodes
outbox = []
expected = []
for node in exchange.nodes:  # the nodes in this process
    packet = dance.encode(np.full(100_000, node, "float32"), "int8")
    outbox.append(Message(source=node, target=(node + 1) % size, kind="ring", packet=packet))
    expected.append(Expected(source=(node - 1) % size, target=node, kind="ring", shape=(100_000,)))

# All nodes call this together. After a timeout or a lost peer the exchange is unusable.
received = exchange.deliver(outbox, expected)
print([round(dance.decode(message.packet)[0]) for message in received])  # [2, 0, 1]
print(exchange.counts.bytes_sent, round(exchange.elapsed_s(0), 2))  # 304884 0.09
