"""What D-Nodes and the G-Node say to each other.

`requests` has a dataclass for each request, and the decoder that validates them. A reply has the samples, or
the error that a site has caused (`failures`), and any change in the division of the noise (`noise_division`).
`records` turns the dataclasses into dictionaries.
"""
