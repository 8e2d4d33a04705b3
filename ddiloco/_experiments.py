"""The folder `experiments/`, under a name that nothing else can shadow."""

from ddiloco import _shipped

__path__ = [str(_shipped.EXPERIMENTS)]
