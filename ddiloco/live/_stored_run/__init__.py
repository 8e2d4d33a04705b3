"""A run seen from outside: its workdir, status, steering and restores.

It also owns the public modules `free_number`, `monitor`, `restore`, `watch` and
`workdir`.

Within its layer, it may import `_monitoring`, `_store`, `log` and `memory`.
"""
