"""Changes of H during a run, and the pace of the rounds that follows from them.

H changes if it is steered, and during the warm-up. `pace` converts between
global steps and time, and `numbering` between global steps and the rounds that
users count. `_steering.warmup` decides on the warm-up's H.

Within its layer, it may import `messages` and `wire`.
"""
