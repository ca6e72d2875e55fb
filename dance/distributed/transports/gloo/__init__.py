"""The gloo transport: packets with headers and checksums, sent point to point from host memory.

transport    `Gloo` turns a request into one of the two algorithms
all_reduce   the algorithm of the reductions: which rank receives and sums which part
schedule     the messages of that algorithm, cached for repeated calls
gather       the algorithm of the collectives that add nothing up
whole        a repeated call of one message for each peer, which the core codes
stager       moves the packets of CUDA tensors between the GPU and the messages
call         the protocol of one call, which has a `sender`, a `receiver` and a `checker`
identity     the tags and header bits by which ranks recognise a call
messages     the memory layout of messages
wire         one rank's end of a group: sends, receives and reused memory
spreader     sends large messages over several connections, where loss or buffers limit one
watchdog     fails the waits for a lost peer, with the help of `waking`
broadcasts   long uncompressed broadcasts within a site
distance     whether a group is distant, so that its calls save round trips
exact        the uncompressed reduction of a distant group, in place of gloo's ring

In a distant group, eager calls post all receives at once, and `dance.ddp.overlap` lets buckets travel
together. `groups.connections` finds a group's sockets. `dance.base.tcp` reads their rate, round
trip and loss, and selects BBR where loss is random. If the kernel refuses BBR, the spreader takes over, also
for exchanges.

A group is distant from a round trip of 5 ms on. Up to eight buckets of DDP are then sent at once, and only
uncompressed tensors of over 32 MiB still take gloo's ring.

Terms:

- The *wire* is this rank's end of the group. A *channel* is a further wire over the same connections, with
  its own memory and thread, whose messages do not mix with those of other calls.
- A large call is sent in *windows*, one after another. They reuse the same memory, the wire's *arenas*.
- A message is *announced* if its first header travels alone, and is checked before the rest is received.
  Otherwise it is sent *whole*.
- In an *eager* call payloads do not wait for that check. `call` says which calls are eager.
- A received packet that fails its checks is *refused*.
"""
