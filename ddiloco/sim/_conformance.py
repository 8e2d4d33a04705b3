"""Makes mypy check the real arrays and their stand-ins against the Protocols.

The modules that create them are not type-checked. Nothing imports this one.
"""

from ddiloco.engine._interfaces import arrays, compute
from ddiloco.engine._syncer import storage
from ddiloco.engine.compute import JaxCompute
from ddiloco.engine.learner_arrays import LearnerArrays
from ddiloco.engine.null_arrays import NullLearnerArrays, NullSyncerArrays
from ddiloco.engine.syncer_arrays import SyncerArrays
from ddiloco.sim.compute import NullCompute

COMPUTES: list[type[compute.Compute]] = [JaxCompute, NullCompute]
LEARNERS: list[type[arrays.LearnerArrays]] = [LearnerArrays, NullLearnerArrays]
SYNCERS: list[type[arrays.SyncerArrays]] = [SyncerArrays, NullSyncerArrays]
STORAGES: list[type[storage.Storage]] = [
  storage.InlineStorage,
  storage.BackgroundStorage,
]
