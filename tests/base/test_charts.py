"""The charts of reports are valid SVG, whatever they are given."""

from urllib.request import urlopen
from xml.etree import ElementTree

import matplotlib
import pytest

from dance.base import charts

pytestmark = pytest.mark.filterwarnings("error::UserWarning", "ignore::DeprecationWarning")


def read_texts(url: str) -> list[str]:
    return ["".join(text.itertext()) for text in ElementTree.parse(urlopen(url)).findall(".//{*}text")]


def test_names_stay_text_under_any_settings_of_the_user() -> None:
    names = ["$x^2$", "$\\frac$", "<b>&", "好中球", "न्यूट्रो", "a\x1b[0m"]
    with matplotlib.rc_context({"text.usetex": True}):
        below_bars = read_texts(charts.draw_shares([1 / 6] * 6, 11, names))
    assert {*names[:-1], "a\\x1b[0m"} <= set(below_bars)


@pytest.mark.parametrize(
    ("x", "y"),
    [
        ((), ()),
        ((0.0,), (1.0,)),
        ((5.0,), (0.0,)),
        ((1.0, 2.0), (-1.0, 1.0)),
        ((0, 1, 1e2), (1e4, 1e2, 1e-2)),
    ],
)
def test_curves_have_plain_numbers_on_their_axes(x: tuple[float, ...], y: tuple[float, ...]) -> None:
    curves = [charts.Curve(label="a", x=x, mean=y, low=y, high=y)] if x else []
    texts = read_texts(charts.draw_curves(curves, ["a"], x_title="step", y_title="KID"))
    numbers = {float(text.replace("\N{MINUS SIGN}", "-")) for text in texts if text not in ("step", "KID")}
    assert len(numbers) >= 3
