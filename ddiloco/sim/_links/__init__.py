"""Simulated network links, which charge for bytes and requests.

Within its layer, it may import `clock`.
"""
