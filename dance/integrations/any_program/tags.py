"""The gloo tags of `compress_all`. They lie between those of dance's exchanges and of its collectives."""

PROGRAM_BITS = (1 << 30) | (1 << 20)  # flipped in the tags of the program's floating-point messages
_END = (1 << 30) + (1 << 21)
RING_PROBE = _END - 2  # a probe also uses the next tag, for its answers
PAIR_PROBE = _END - 4
AGREEMENT = _END - 5
NUM_STREAMS = 1 << 16  # long messages that one process may have in flight
FIRST_STREAM = AGREEMENT - NUM_STREAMS
