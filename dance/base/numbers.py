"""The numbers in the cells of a table, which may be written as 1,234.5 or as 1.234,5."""

from __future__ import annotations

import math
import re
from collections.abc import Iterable
from functools import cached_property

_SEPARATORS = {".": re.compile("[, \xa0\u202f'\u2019]"), ",": re.compile("[. \xa0\u202f'\u2019]")}
# By decimal mark. Separators of thousands stand before three digits.
_NUMBERS = {
    mark: re.compile(rf"[-+]?(\d*|[1-9]\d?\d?({separator.pattern}\d{{3}})+)([{mark}]\d+)?([eE][-+]?\d+)?")
    for mark, separator in _SEPARATORS.items()
}
_NUMBER = re.compile(r"[-+]?([.,]?\d+([.,]\d+|[ \xa0\u202f'\u2019]\d{3})*\.?)([eE][-+]?\d+)?")


class Numbers:
    """Parses the numbers of one table, which have one decimal mark.

    Args:
        cells: All its cells of numbers. They are read only as far as the first that shows the mark.
        may_group: Whether 1.234 may mean 1234 even if no number has a decimal comma.
    """

    def __init__(self, cells: Iterable[str], *, may_group: bool) -> None:
        self._cells = cells
        self._may_group = may_group

    def parse(self, cell: str) -> float:
        """Returns NaN for a cell that is no number. Raises ValueError for one that has two readings."""
        mark = self.decimal_mark if "," in cell or "." in cell else "."
        if mark is None and ("," in cell or self._may_group) and len(_list_marks(cell)) > 1:
            raise ValueError(
                f"{cell!r} may be {cell.replace(',', '.')} or {re.sub('[.,]', '', cell)}, and no other "
                "number in the file shows which; write a decimal point and no separators"
            )
        if mark != ",":
            try:
                return float(cell)
            except ValueError:
                mark = "."
        if _NUMBERS[mark].fullmatch(cell):
            cell = _SEPARATORS[mark].sub("", cell).replace(mark, ".")
        try:
            return float(cell)
        except ValueError:
            return math.nan

    @cached_property
    def decimal_mark(self) -> str | None:
        """None if no number shows it."""
        marked_cells = (cell for cell in self._cells if "," in cell or "." in cell)
        return next((marks[0] for marks in map(_list_marks, marked_cells) if len(marks) == 1), None)


def is_number(cell: str) -> bool:
    """Returns whether a cell is a number under either decimal mark."""
    return _NUMBER.fullmatch(cell) is not None


def _list_marks(cell: str) -> list[str]:
    return [mark for mark, pattern in _NUMBERS.items() if pattern.fullmatch(cell)]
