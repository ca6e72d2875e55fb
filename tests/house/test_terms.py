"""A term is defined once: in docs/reference.md, in the `__init__.py` of its package, or in its one file.

The glossary defines a term in bold, and a module docstring in italics or by a sentence "A term is a ...".
"""

from __future__ import annotations

import ast
import re
from collections import defaultdict
from functools import cache
from pathlib import Path

ROOT = Path(__file__).parents[2]
GLOSSARY = "docs/reference.md"
BOLD = re.compile(r"\*\*([^*]+)\*\*")
ITALIC = re.compile(r"(?<![\w*])\*([A-Za-z][\w -]*\w)\*(?![\w*])")
SENTENCE = re.compile(r"(?:\bAn?|, and an?) ((?:[\w-]+ )?[\w-]+) (?:is|are) (?:an?|the|one) ")
MIN_PASTED_WORDS = 10  # shorter sentences may be equal by chance


@cache
def read_headers() -> dict[str, str]:
    """Returns the docstring of each module as one line, by path."""
    headers = {}
    for path in sorted((ROOT / "dance").rglob("*.py")):
        literal = re.match(r'r?""".*?"""', path.read_text(encoding="utf-8"), re.DOTALL)
        if literal:
            headers[path.relative_to(ROOT).as_posix()] = " ".join(ast.literal_eval(literal[0]).split())
    return headers


def normalize(term: str) -> str:
    """Returns the same text for the singular and the plural, in any case."""
    return re.sub(r"(?:e?s|e)$", "", re.sub(r"ies$", "y", term.lower()))


def find_repeated_terms(glossary: str, headers: dict[str, str]) -> list[list[str]]:
    """Returns the definitions, as "path: term", of each term that has several."""
    definitions = defaultdict(list)
    for term in BOLD.findall(glossary):
        definitions[normalize(term)].append(f"{GLOSSARY}: {term}")
    for path, header in headers.items():
        for term in ITALIC.findall(header) + SENTENCE.findall(header):
            definitions[normalize(term)].append(f"{path}: {term}")
    return [places for places in definitions.values() if len(places) > 1]


def test_no_term_is_defined_twice() -> None:
    glossary = (ROOT / GLOSSARY).read_text(encoding="utf-8").partition("\n## Glossary")[2]
    assert glossary
    repeated = find_repeated_terms(glossary, read_headers())
    assert not repeated, f"keep one definition, or give another meaning another word: {repeated}"


def test_every_form_of_a_definition_is_recognized() -> None:
    headers = {
        "a.py": "*Policies* choose. A site is a rank with data. It sends *batches*, and a * b * c bytes.",
        "b.py": "The *batch* has boxes. A site is lost if it is silent.",
    }
    assert find_repeated_terms("- **Site**: ranks. **Policy**: an object.", headers) == [
        [f"{GLOSSARY}: Site", "a.py: site"],
        [f"{GLOSSARY}: Policy", "a.py: Policies"],
        ["a.py: batches", "b.py: batch"],
    ]


def test_no_sentence_is_pasted_into_several_headers() -> None:
    """This finds the definitions that have another form, and explanations of other files."""
    paths = defaultdict(set)
    for path, header in read_headers().items():
        for sentence in re.split(r"(?<=\.) ", header):
            if len(sentence.split()) >= MIN_PASTED_WORDS:
                paths[sentence].add(path)
    pasted = {sentence: sorted(places) for sentence, places in paths.items() if len(places) > 1}
    assert not pasted, f"say it once, in the file or the package that it is about: {pasted}"
