"""The settings of a run, and views of the script's networks, loaders and random generators.

`rules` says what a run does, and `role` is the interface between the loop over batches and a method.
`codecs` chooses the codec of each kind of tensor. Nothing here communicates.
"""
