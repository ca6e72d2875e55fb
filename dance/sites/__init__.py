"""Runs over sites behind NAT and firewalls: gloo through SSH port forwarding to one open port.

invitation   the files that authenticate the hub and the sites
plan         the ranks of each site, and the program that they run
tunnel       connection forwarding, shared by the hub and the sites
hub          the SSH server, which admits sites and relays between them
dialing      the TCP connection of a site: any address of the hub, or a proxy
site         the SSH client, which reconnects
running      starts the ranks of one site and follows the plan
inside       installed in each rank when it imports torch: makes gloo use the tunnel

The commands are `dance invite`, `dance join` and `dance train --invitation` (docs/sites.md).
"""
