"""Decoupled DiLoCo (arXiv 2604.21428) in JAX.

Many islands of accelerators train one language model and never wait for each
other: learners offer outer gradients, a syncer merges them round by round.
"""

__version__ = "0.3.0"


def __getattr__(name: str) -> object:
  """`join`, loaded when it is asked for: commands prepare JAX before."""
  if name == "join":
    from ddiloco.live.join import join

    return join
  raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
