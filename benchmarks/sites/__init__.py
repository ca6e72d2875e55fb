"""Training through NAT, with invitations."""
