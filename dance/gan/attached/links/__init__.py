"""Messages between nodes as bytes, in codecs that suit the measured link.

`peer_links` sends and receives them in the format of `wire`.
`link_rates` has the estimates of the links. From these `controller` sets the lag, the gossip and each link's
time budget. Within that budget a policy chooses every codec: the script's, or that of `policy`.
"""
