"""Runs an island's own programs outside the mesh of the user's loop.

That mesh may have explicit axes, which the codecs cannot use. It is also part
of the key of JAX's caches, and so is the difference between `set_mesh(None)`
and a thread that has never set a mesh. Every thread that calls these programs
must therefore clear its mesh, or it would compile them again.
"""

import contextlib
from collections.abc import Iterator

import jax


@contextlib.contextmanager
def cleared() -> Iterator[None]:
  """Clears this thread's mesh, and restores it afterwards."""
  with _leaving_mesh_blocks(), jax.set_mesh(None):
    yield


@contextlib.contextmanager
def _leaving_mesh_blocks() -> Iterator[None]:
  """Suspends the deprecated `with mesh:`, for which JAX has no public way."""
  with contextlib.ExitStack() as restore:
    # If JAX's internals change, the only cost is a second compilation.
    with contextlib.suppress(ImportError, AttributeError):
      from jax._src.config import mesh_context_manager as cache_key
      from jax._src.mesh import thread_resources as blocks

      if cache_key.value:
        restore.callback(setattr, blocks, "env", blocks.env)
        blocks.env = blocks.stack[0]
        restore.callback(cache_key.set_local, cache_key.swap_local(()))
    yield
