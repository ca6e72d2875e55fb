"""The transports, which move the data of a collective between ranks.

transport             their interface
direct                torch's own collectives, uncompressed
gloo                  packets in messages between ranks
nccl, nccl_messages   payloads that stay on the GPU
two_level, hierarchy  wraps a transport if the ranks form sites
sliced, headroom      wrap a transport to bound its memory, or to keep float16 sums in range
"""
