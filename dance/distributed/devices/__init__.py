"""Moves data between accelerators and the host.

streams         side streams, and transfers and timers that do not block
device_packets  the packets of collectives
pcie            the packets and tensors of messages between nodes
staging         accelerators other than CUDA
"""
