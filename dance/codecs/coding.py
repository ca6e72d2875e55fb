"""The operations on arrays and packets; each is defined in a module of its own."""

from dance.codecs.decoding import decode
from dance.codecs.encoding import encode, encode_addend, encode_difference, encode_feedback
from dance.codecs.mixing import mix
from dance.codecs.reducing import reduce

__all__ = ["decode", "encode", "encode_addend", "encode_difference", "encode_feedback", "mix", "reduce"]
