"""Methods that send a few messages once: planned experts, Gaussians, and private sums.

Each step of a method makes or reads a message. Offline a message travels in a file, with a description of the
run. Over a network, or in a simulation, the nodes have agreed on that description, and send only the packets.

    messages                     what a message consists of
    experts, gaussians, private  the steps of each method
    offline                      the steps as files: `dance by-hand`
    method, post, runs           the steps over a network: their order, their delivery, and the whole run

Settings, networks, data and the run's folder are those of `dance.gan.builtin`.
"""
