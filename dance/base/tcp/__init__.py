"""TCP connections to other machines: their congestion control, and what the kernel has measured of them.

connection   finds the connections of this process, reads their counters, and sets their congestion control
meter        estimates rate, round trip and packet loss from those counters
limits       tells random loss from congestion, and notices full buffers
monitor      the thread that feeds both, selects BBR or more connections, and warns if that is not enough
system       what this machine allows, for `dance info` and the remedies of warnings
stripes      sends messages in pieces over several connections
"""
