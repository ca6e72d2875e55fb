"""Messages between nodes as bytes, in codecs that suit the measured link.

`peer_links` sends and receives them, and asks `base.codecs` for each codec. `wire` is their format.
The package `coding` turns their tensors into bytes, within the budgets that `link_rates` derives.
`dance.distributed.exchange.Channels` carries the bytes, and times some of them for the `LinkMeter`.
`controller` sets the lag, the gossip and the bits. `link_report` is what a receiver tells the sender, and
`weight_packets` carries a discriminator's weights. `emulation` opens an emulated link.
"""
