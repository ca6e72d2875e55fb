"""Scores of generated images, by one small seeded network for each dataset."""

from dance.errors import needed_by

with needed_by(__name__):
    from dance.gan.builtin.metrics.evaluator import NOT_MEASURED, Evaluation, Evaluator
    from dance.gan.builtin.metrics.usefulness import usefulness

__all__ = ["NOT_MEASURED", "Evaluation", "Evaluator", "usefulness"]
