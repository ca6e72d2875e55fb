"""The state of a user's optimizer, as the training methods see it.

optimizer_states  saves and loads an optimizer's state in its own layout and dtype
scaled_rates      keeps the scaling of one step out of checkpoints
"""
