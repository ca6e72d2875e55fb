"""Process groups, and the connections under them.

lifetime, backends, freeing, twins  the creation and the end of gloo groups
meters, connections, sockets        the meters of links, and their TCP connections
settings_check, model_tensors       settings and tensors that all ranks must share at the start
trainer_group                       keeps Accelerate from waiting for the default group
timeouts                            the errors of calls that have timed out or lost their peer
store_logging, tracebacks           short errors of the store, and the node's name in tracebacks
torch_internals                     every use of torch's private parts
"""
