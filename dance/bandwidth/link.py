"""Access links of nodes, and parsers of their descriptions.

An *access link* connects one node of a simulation to the network. A *clause* gives some nodes a value, as in
``3,5-7: 1mbit``. In a simulated GAN, the G-Nodes have the lowest numbers.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from os import PathLike, fspath
from os.path import expanduser, isfile  # isfile is False for a text that is longer than any file name

from dance.bandwidth.trace import Trace, is_synthetic, parse_trace
from dance.bandwidth.units import BYTES_PER_MEGABIT, parse_mbps, parse_seconds
from dance.base.read_text import add_error_context, read_text

type LinksLike = "str | PathLike[str] | Trace | Links"

_BETWEEN_RATES = re.compile(r"/(?!\s*s(?:ec|$|/))")  # not the slash in Mbit/s
_NODE_RANGE = r"\d+\s*(?:-\s*\d*\s*)?"
_CLAUSE = re.compile(rf"(?P<nodes>{_NODE_RANGE}(?:,\s*{_NODE_RANGE})*):(?P<value>.*)")
_NODE_PLACEHOLDER = "{node}"
_MAX_DESCRIBED = 3  # traces
_MAX_FILE_NBYTES = 10**6  # size limit of a file of clauses, in bytes


@dataclass(frozen=True, kw_only=True, eq=False)
class Link:
    """Access link of one node.

    Args:
        rate_mbps, down_mbps: Upload and download rate in Mbit/s.
        delay_s: One-way delay.
        trace: Replaces both rates.

    Raises:
        ValueError: A rate is not positive, or the delay is negative or not finite.

    Example:
        >>> link = dance.bandwidth.Link(rate_mbps=10, delay_s=0.005)
    """

    rate_mbps: float = math.inf
    down_mbps: float | None = None  # None: the same as up
    delay_s: float = 0.0
    trace: Trace | None = None

    def __post_init__(self) -> None:
        for name, rate in (("rate_mbps", self.rate_mbps), ("down_mbps", self.down_mbps)):
            if rate is not None and not rate > 0.0:
                raise ValueError(f"link: expected {name} above 0, got {rate}")
        if not 0.0 <= self.delay_s < math.inf:
            raise ValueError(f"link: expected a finite delay_s of at least 0, got {self.delay_s}")

    def sent_s(self, start_s: float, num_bytes: int) -> float:
        """Returns when an upload of ``num_bytes`` that starts at ``start_s`` ends, without the delay."""
        return self._finish_s(start_s, num_bytes, self.rate_mbps)

    def received_s(self, start_s: float, num_bytes: int) -> float:
        """Returns when a download of ``num_bytes`` that starts at ``start_s`` ends, without the delay."""
        down_mbps = self.rate_mbps if self.down_mbps is None else self.down_mbps
        return self._finish_s(start_s, num_bytes, down_mbps)

    def _finish_s(self, start_s: float, num_bytes: int, rate_mbps: float) -> float:
        if self.trace is not None:
            return self.trace.finish_s(start_s, num_bytes)
        return start_s + num_bytes / BYTES_PER_MEGABIT / rate_mbps


def parse_link(text: str) -> Link:
    """Parses the description of a link.

    Args:
        text: A rate (``10mbit``, ``2MB/s``; b is a bit, B a byte), upload and download rates
            (``10mbit/50mbit``), a trace file (`read_trace`) or a synthetic trace (`parse_trace`). A one-way
            delay may follow after a comma.

    Returns:
        The link.

    Raises:
        ValueError: The text is invalid.

    Example:
        >>> parse_link("10mbit,5ms").rate_mbps
        10.0
    """
    rates, delay_s = _split_off_delay(text.strip())
    if is_synthetic(rates):
        return Link(trace=parse_trace(rates), delay_s=delay_s)
    with add_error_context(f"link {text[:200]!r}: "):
        mbps = [parse_mbps(rate) for rate in _BETWEEN_RATES.split(rates)]
    match mbps:  # an item is None if it is no rate
        case [float(rate_mbps)]:
            return Link(rate_mbps=rate_mbps, delay_s=delay_s)
        case [float(up_mbps), float(down_mbps)]:
            return Link(rate_mbps=up_mbps, down_mbps=down_mbps, delay_s=delay_s)
    if isfile(expanduser(rates)):
        from dance.bandwidth.readers import read_trace

        with add_error_context("", f" (a file of links for nodes is given as @{rates})"):
            return Link(trace=read_trace(rates), delay_s=delay_s)
    raise ValueError(
        f"link {text[:200]!r}: expected 10mbit,5ms or 10mbit/50mbit,5ms (up/down), a trace's path, or a "
        "synthetic trace such as steps:100,10@30s"
    )


def _split_off_delay(text: str) -> tuple[str, float]:
    """Returns ``text`` without a final delay such as ",5ms", and its seconds; 0 without one."""
    rates, comma, last_item = text.rpartition(",")
    delay_s = parse_seconds(last_item)
    if not comma or delay_s is None:
        return text, 0.0
    return rates, delay_s


@dataclass(frozen=True, kw_only=True, eq=False)
class Links:
    """Access links of all nodes, as `parse_links` returns them.

    Args:
        default: The link of the nodes that are not in ``nodes``.
        nodes: Links by node number.
    """

    default: Link = field(default_factory=Link)
    nodes: Mapping[int, Link] = field(default_factory=dict)

    def of(self, node: int) -> Link:
        return self.nodes.get(node, self.default)


def describe_traces(links: Links) -> list[str]:
    """Returns a line about each trace of ``links.nodes``, so that a user sees how it was understood."""
    first_nodes: dict[Trace, int] = {}
    for node, link in links.nodes.items():
        if link.trace is not None:
            first_nodes.setdefault(link.trace, node)
    lines = [f"the trace of node {node} has {trace}" for trace, node in first_nodes.items()]
    if len(lines) > _MAX_DESCRIBED:
        return [*lines[:_MAX_DESCRIBED], f"there are {len(lines)} traces in all"]
    return lines


def parse_links(text: LinksLike | None, num_nodes: int | None = None) -> Links:
    """Parses the access links of all nodes.

    Args:
        text: One link (`parse_link`) or, with ``num_nodes``, clauses for groups of nodes; nodes without a
            clause are unlimited. A `Trace`, or the path of one, is for all nodes. None: no limits.
        num_nodes: Number of nodes.

    Returns:
        The links.

    Raises:
        ValueError: The text is invalid, or names a node that does not exist.

    Example:
        >>> links = dance.bandwidth.parse_links("10mbit,5ms; 0: 1gbit", num_nodes=4)
    """
    if text is None or isinstance(text, Links):
        return text or Links()
    if isinstance(text, Trace):
        return Links(default=Link(trace=text))
    if isinstance(text, PathLike):
        from dance.bandwidth.readers import read_trace

        return parse_links(read_trace(fspath(text)))
    if not isinstance(text, str):
        raise ValueError(f'expected links to be a text such as "10mbit,5ms", a path or a Trace, got {text!r}')
    if num_nodes is None:
        return Links(default=parse_link(text))
    return Links(nodes=parse_node_values(text, num_nodes, parse_link))


@dataclass
class _Clause:
    text: str
    location: str = ""  # file and line, as a prefix for error messages


def parse_node_values[T](text: str, num_nodes: int, parse: Callable[[str], T]) -> dict[int, T]:
    """Returns the value of each node in ``text``, converted by ``parse``.

    Clauses are separated by ``;``: ``10mbit,5ms; 0: 1gbit; 3,5-7: 1mbit; 8-: 2mbit``. A clause without nodes
    is for all nodes, later clauses replace earlier ones, and ``8-`` includes the last node. ``{node}`` in a
    value becomes the node's number, for per-node seeds or files: ``cellular:20,seed={node}``. ``@FILE`` reads
    the clauses from the lines of a file, where # begins a comment. Nodes with equal strings share one value.
    Raises ValueError for nodes that do not exist, and for a value that ``parse`` rejects.
    """
    clause_by_node: dict[int, _Clause] = {}
    for clause in _split_clauses(text):
        match = _CLAUSE.fullmatch(clause.text)
        if match is None:
            nodes = list(range(num_nodes))
            value = clause.text
        else:
            with add_error_context(clause.location):
                nodes = _parse_node_numbers(match["nodes"], num_nodes)
            value = match["value"].strip()
        for node in nodes:
            clause_by_node[node] = _Clause(value.replace(_NODE_PLACEHOLDER, str(node)), clause.location)

    value_by_text: dict[str, T] = {}
    for clause in clause_by_node.values():
        if clause.text not in value_by_text:
            with add_error_context(clause.location):
                value_by_text[clause.text] = parse(clause.text)
    return {node: value_by_text[clause_by_node[node].text] for node in sorted(clause_by_node)}


def _split_clauses(text: str) -> list[_Clause]:
    """Returns the clauses of ``text``, or those of the file that it names as @FILE."""
    text = text.strip()
    if text.startswith("@"):
        path = text.removeprefix("@").strip()
        clauses = _read_clauses(path)
    else:
        clauses = _split_line(text)
    if not clauses:
        raise ValueError(f"{text!r}: found no value; expected one for all nodes or some such as '0: 1gbit'")
    return clauses


def _read_clauses(path: str) -> list[_Clause]:
    """Returns the clauses in a file, without comments and without quotes around a line."""
    with add_error_context("", "; expected a file of lines such as '0: 1gbit'"):
        lines = read_text(path, _MAX_FILE_NBYTES).split("\n")
    clauses = []
    for number, line in enumerate(lines, start=1):
        content, _, _ = line.partition("#")
        clauses.extend(_split_line(content.strip().strip('"'), f"{path}, line {number}: "))
    return clauses


def _split_line(line: str, location: str = "") -> list[_Clause]:
    return [_Clause(part.strip(), location) for part in line.split(";") if part.strip()]


def _parse_node_numbers(text: str, num_nodes: int) -> list[int]:
    """Returns the numbers in a text such as ``3,5-7,9-``."""
    nodes: list[int] = []
    for item in text.split(","):
        first_text, dash, last_text = item.strip().partition("-")
        first = int(first_text)
        if last_text:
            last = int(last_text)
        elif dash:
            last = num_nodes - 1
        else:
            last = first
        if not first <= last < num_nodes:
            raise ValueError(
                f"nodes {text.strip()!r}: there are nodes 0 to {num_nodes - 1}; G-Nodes come first"
            )
        nodes.extend(range(first, last + 1))
    return nodes
