"""The state of a user's script, as the training methods see it.

optimizer_states  saves and loads an optimizer's state in its own layout and dtype
wrappers          the optimizer inside a wrapper, and that wrapper's state
scaled_rates      keeps the scaling of one step out of checkpoints
foreign_memory    loads values into tensors whose memory may be read-only
random_state      the global random generators
"""
