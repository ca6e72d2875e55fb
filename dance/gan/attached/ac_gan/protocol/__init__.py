"""What D-Nodes and the G-Node say to each other.

`messages` has the order of the conversation, and the decoder that validates it. `requests` has what a site
asks the G-Node to do with the generator. A reply has the samples, or the error that a site has caused
(`failures`), and any change in the division of the noise (`noise_division`).
"""
