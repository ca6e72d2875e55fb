"""The gloo transport: packets with headers and checksums, sent point to point from host memory.

transport    `Gloo` turns a request into one of the two algorithms
all_reduce   the algorithm of the reductions: which rank receives and sums which part
schedule     the messages of that algorithm, cached for repeated calls
gather       the algorithm of the collectives that add nothing up
call         the messages of one call: registers, checks, sends and awaits them
wire         the memory layout of messages; sends and receives of a group
distance     whether a group is distant, so that its calls save round trips
exact        the uncompressed reduction of a distant group, in place of gloo's ring
"""
