"""Which tests a change reaches through imports."""

from pathlib import Path

import pytest

from ci.change import Change, Priority, Relevance
from ci.imports import read_importers

ROOT = Path(__file__).parents[2]
FILES = {
    "dance/__init__.py": "from dance import low, middle, top, apart",
    "dance/low/__init__.py": "from dance.low.changed import name",
    "dance/low/changed.py": "import dance.low",
    "dance/low/unchanged.py": "",
    "dance/middle/__init__.py": "def lazy():\n    from dance import low",
    "dance/top/__init__.py": "import dance.middle as middle",
    "dance/apart/__init__.py": "import dance\nfrom dance.low import unchanged",
    "dance/wide/__init__.py": "from dance.wide.inner import name",
    "dance/wide/inner/__init__.py": "from dance.low import name",
    "tests/support/helper.py": "from dance.middle import lazy",
    "tests/other/test_attribute.py": "import dance\ndance.top.run()",
    "tests/other/test_helped.py": "import helper",
    "tests/other/test_inner.py": "import dance.wide.inner",
    "tests/other/test_offered.py": "from dance.wide import name",
    "tests/other/test_unrelated.py": "import dance\nimport dance.apart\nprint('dance.low')",
    "tests/top/test_direct.py": "from dance.low.changed import name",
}


def find_distance(importers, changed_path, test_path):
    relevance = Change("base", frozenset([changed_path]), importers=importers).find_relevance(test_path)
    if relevance == Relevance(Priority.OTHER):
        return None
    assert relevance.priority == Priority.CHANGED_SOURCE
    return relevance.distance


@pytest.mark.parametrize(
    ("changed_path", "test_path", "distance"),
    [
        ("dance/low/changed.py", "tests/low/test_a.py", 0),
        ("dance/low/changed.py", "tests/middle/test_a.py", 1),
        ("dance/low/changed.py", "tests/top/test_a.py", 2),
        ("dance/low/changed.py", "tests/top/test_direct.py", 0),
        ("dance/low/changed.py", "tests/apart/test_a.py", None),
        ("dance/low/changed.py", "tests/wide/test_a.py", 2),
        ("dance/low/changed.py", "tests/other/test_inner.py", 1),
        ("dance/low/changed.py", "tests/other/test_offered.py", 1),
        ("dance/low/changed.py", "tests/other/test_helped.py", 1),
        ("dance/low/changed.py", "tests/other/test_attribute.py", 2),
        ("dance/low/changed.py", "tests/other/test_unrelated.py", None),
        ("dance/top/__init__.py", "tests/low/test_a.py", None),
        ("dance/low/deleted.py", "tests/low/test_a.py", 0),
        ("tests/support/helper.py", "tests/other/test_helped.py", 0),
    ],
)
def test_a_test_is_as_far_as_the_borders_that_its_imports_cross(tmp_path, changed_path, test_path, distance):
    for name, text in FILES.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    assert find_distance(read_importers(tmp_path), changed_path, test_path) == distance


@pytest.fixture(scope="module")
def importers():
    return read_importers(ROOT)


@pytest.mark.medium
@pytest.mark.parametrize(
    ("changed_path", "near_test", "far_test"),
    [
        ("dance/lowrank/rate.py", "tests/lowrank/", "tests/synchronous/"),
        ("dance/distributed/collectives.py", "tests/distributed/", "tests/ddp/"),
        (
            "dance/gan/attached/g_node/node.py",
            "tests/gan/test_attach_main_site.py",
            "tests/gan/test_painter.py",
        ),
    ],
)
def test_a_change_of_dance_reaches_its_importers_after_its_own_tests(
    importers, changed_path, near_test, far_test
):
    assert find_distance(importers, changed_path, near_test) == 0
    assert find_distance(importers, changed_path, far_test) > 0


@pytest.mark.medium
def test_the_imports_within_dance_are_those_that_grimp_finds(importers):
    def to_module(path):
        return path.removesuffix(".py").removesuffix("/__init__").replace("/", ".")

    graph = pytest.importorskip("grimp").build_graph("dance", cache_dir=None)
    expected = {
        (importer, module)
        for module in graph.modules - {"dance"}
        for importer in graph.find_modules_that_directly_import(module)
    }
    found = {
        (to_module(importer), to_module(path))
        for path in importers
        for importer in importers[path]
        if importer.startswith("dance/")
    }
    assert found == expected
