"""Runs over sites behind NAT and firewalls: gloo through SSH port forwarding to one open port.

invitation   the files that authenticate the parties
sealing      encrypts what a site leaves for the hub in the store
plan         the ranks of each site, and the program that they run
tunnel       connection forwarding, shared by all parties
hub          the SSH server, which admits the other parties and relays between them
dialing      the TCP connection of a party: any address of the hub, or a proxy
site         the SSH client, which reconnects
running      starts the ranks of one site and follows the plan
inside       installed in each rank when it imports torch: makes gloo use the tunnel

The commands are `dance invite`, `dance join`, and `dance fit` or `dance train` with `--invitation`
(docs/sites.md).

Terms:

- A *tunnel* joins the hub and another party. It has two SSH connections, one for control and one for data,
  which the code tells apart by ``lane``. It opens further ones for data when a rank needs stripes.
- The *run plan* is the hub's description of the run: its ranks and settings.

Each party runs one site, so the code names a party after its site.
"""
