"""Training over links with long round trips and packet loss."""
