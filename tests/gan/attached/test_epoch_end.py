"""The end of a pipeline's epoch that begins in step 10, and is planned to end in step 20."""

import pytest

from dance.gan.attached.ac_gan.epoch_end import Demand, find_end_step


@pytest.mark.parametrize(
    ("demands", "in_lock_step", "with_skips"),
    [
        ([], 10, 10),
        ([Demand(15), Demand(25)], 25, 25),
        ([Demand(15), Demand()], None, None),
        ([Demand(15, has_length=True)], 15, 15),
        ([Demand(25, has_length=True)], 25, 20),
        ([Demand(has_length=True, sampled_end=23)], None, 23),
        ([Demand(is_slow=True, next_step=12)], None, 20),
        ([Demand(is_slow=True, next_step=22)], None, 22),
    ],
)
def test_the_site_that_needs_most_ends_the_epoch(demands, in_lock_step, with_skips):
    assert find_end_step(demands, 10, 20, skips_steps=False) == in_lock_step
    assert find_end_step(demands, 10, 20, skips_steps=True) == with_skips
