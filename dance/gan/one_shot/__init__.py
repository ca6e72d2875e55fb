"""Methods that send a few messages once: planned experts, Gaussians, and private sums.

Each step of a method makes or reads a message, and every message is a file of one format. A step has one
implementation, whoever carries its files. Offline a person does, and each file describes its run. Otherwise
the `Post` does, and the nodes have agreed on the run before.

    messages, container          what a message consists of, and its file
    experts, gaussians, private  the steps of each method, and `train`, which takes them in a `Session`
    post                         carries files through the run's store, or over simulated links
    offline                      `dance by-hand`: describes the run in each file, and checks that files fit

Settings, networks, data and the run's folder are those of `dance.gan.builtin`.
"""
