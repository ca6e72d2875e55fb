"""The method "synchronous".

Each optimizer steps on the mean gradient of all sites.
"""
