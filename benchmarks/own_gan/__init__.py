"""MLPs and a DCGAN over many small sites: `dance.gan.attach` beside its rivals."""
