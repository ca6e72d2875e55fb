"""Messages between nodes as bytes, in codecs that suit the measured link.

`peer_links` sends and receives them, and asks `base.codecs` for each codec. `wire` is their format.
`tensor_batches` codes the tensors of all peers in one call of the core; `tensors` gives the same bytes on a
GPU. `dance.distributed.exchange.Channels` carries the bytes, and times some of them for the `LinkMeter`.
"""
