"""TCP connections to other machines: their congestion control, and what the kernel has measured of them.

connection   finds the connections of this process, reads their counters, and selects BBR
meter        estimates rate, round trip and packet loss from those counters
monitor      the thread that feeds a meter, and the warning about loss
"""
