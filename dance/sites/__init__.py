"""Runs over sites behind NAT and firewalls: gloo through SSH port forwarding to one open port.

invitation   the files that authenticate the hub and the sites
plan         which site has which ranks, and what they run
tunnel       what the hub and a site share: forwarded connections
hub          the SSH server, which admits sites and relays between them
site         the SSH client, which reconnects
running      starts the ranks of one site and follows the plan
inside       what a rank runs first: makes gloo use the tunnel

The commands are `dance invite`, `dance join` and `dance train --invitation` (docs/sites.md).
"""
