"""Training time and costs of the codec "lowrank"; benchmarks.trainer_quality measures its quality."""
