"""The folder `launch/`, under a name that nothing else can shadow."""

from ddiloco import _shipped

__path__ = [str(_shipped.LAUNCH)]
