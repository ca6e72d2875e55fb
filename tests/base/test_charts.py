"""The charts of reports are valid SVG, whatever they are given."""

from functools import partial
from xml.etree import ElementTree

import matplotlib
import pytest

from dance.base import charts

pytestmark = pytest.mark.filterwarnings("error::UserWarning", "ignore::DeprecationWarning")


def read_texts(curves: list[charts.Curve], x_title: str = "step") -> list[str]:
    svg = charts.render_svg(partial(charts.plot_curves, curves, ["a"], x_title, "KID"), 4, 3)
    return ["".join(text.itertext()) for text in ElementTree.fromstring(svg).findall(".//{*}text")]


@pytest.mark.parametrize("name", ["$x^2$", "$\\frac$", "<b>&", "好中球", "न्यूट्रो"])
def test_names_stay_text_under_any_settings_of_the_user(name: str) -> None:
    with matplotlib.rc_context({"text.usetex": True}):
        assert name in read_texts([], name)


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
    texts = read_texts(curves)
    numbers = {float(text.replace("\N{MINUS SIGN}", "-")) for text in texts if text not in ("step", "KID")}
    assert len(numbers) >= 3
