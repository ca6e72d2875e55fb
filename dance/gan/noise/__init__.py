"""The sectors of a generator's noise, which `dance.gan.attach` and `dance.gan.run` share."""
