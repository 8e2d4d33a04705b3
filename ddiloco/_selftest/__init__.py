"""The checks of `ddiloco selftest`, which tries an island before a run."""
