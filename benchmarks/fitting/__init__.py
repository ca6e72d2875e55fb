"""What `dance fit` costs, and what its settings do to its samples."""
