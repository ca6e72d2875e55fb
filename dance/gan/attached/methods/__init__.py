"""The methods of `attach`.

One file or folder each.
"""
