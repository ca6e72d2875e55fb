"""A seeded search for schedules of faults that break the invariants of a run.

It runs the product's `Members` and `Recovery` on a virtual clock. In reading order: `schedule` draws the
faults, `simulation` injects them, `program` or `synchronous` is the training script of each node, and
`oracle` judges what it does. `clock`, `network`, `store` and `mesh` simulate the surroundings, which
`substitutes` gives the product.
"""
