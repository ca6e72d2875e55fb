"""The round loop of the adversarial algorithms (`training`), and its recovery (`replica`, `regrouping`)."""
