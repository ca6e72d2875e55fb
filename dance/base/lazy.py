"""Lets a package offer names whose modules are imported on first access."""

from __future__ import annotations

import sys
from collections.abc import Callable, Collection, Mapping
from importlib import import_module

from dance.errors import needed_by


def offer_lazily(
    package: str, names_by_module: Mapping[str, Collection[str]], submodules: Collection[str] = ()
) -> tuple[Callable[[str], object], Callable[[], list[str]]]:
    """Returns the functions ``__getattr__`` and ``__dir__`` of ``package``; its modules are named below it.

    Hide them from type checkers, which would accept any name, and import the names under ``TYPE_CHECKING``.
    No name may be that of a submodule, because importing the submodule would replace it.
    """
    modules = {name: module for module, names in names_by_module.items() for name in names}

    def get_attribute(name: str) -> object:
        with needed_by(f"{package}.{name}"):
            if name in modules:
                return getattr(import_module(f"{package}.{modules[name]}"), name)
            if name in submodules:
                return import_module(f"{package}.{name}")
        raise AttributeError(f"module {package!r} has no attribute {name!r}")

    def list_attributes() -> list[str]:
        return sorted({*sys.modules[package].__all__, *modules, *submodules})

    return get_attribute, list_attributes
