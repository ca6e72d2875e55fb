"""What the samples of `dance fit` teach a site that lacks classes."""
