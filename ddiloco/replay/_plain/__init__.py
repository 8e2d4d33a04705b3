"""Trains a copy of `experiments/plain_diloco.py` along a run's history.

The values of arrays do not steer a healthy run. So the event logs say when each
step, update and merge happens, and the copy says what is computed.

Within its layer, it may import `history` and `script`.
"""
