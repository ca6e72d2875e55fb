"""The steps of `dance.gan.by_hand`, and their files (csrc/spec/format.md).

node, planning, hub            the steps of a node, and the hub's first and last
gaussians, private             a node's only step, without and with differential privacy
fields, node_plan              what all files say of their node, and a node's plan
show                           describes a file, so that a site can inspect what it sends
"""
