"""Formulas for a whole run: its rounds, starts, take-overs and costs.

It also owns the public modules `forecast` and `plan`.

Within its layer, it may import `_island`, `assumptions`, `bandwidth` and
`goodput`.
"""
