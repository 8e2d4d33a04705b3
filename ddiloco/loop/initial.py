"""The files in which a user's loop leaves its model for its syncer.

The shapes are always there. The values are needed only to create the run, and
for frozen parameters, which the exchange does not store. The checksum of a
frozen tensor is the comment of its entry in the archive of the values.
"""

import json
import pathlib
import uuid
import zipfile
from collections.abc import Callable, Mapping, Sequence

import jax
import jax.numpy as jnp
import numpy as np

from ddiloco.algo import codecs, compiling
from ddiloco.algo.fragments import Layout
from ddiloco.config import ConfigError
from ddiloco.engine.arrays import blocks, streams
from ddiloco.engine.arrays.placing import fragment_of
from ddiloco.engine.arrays.programs import hash_on_host
from ddiloco.loop.leaves import Leaves, to_home
from ddiloco.loop.trees import Tree
from ddiloco.report import folders

VALUES, SHAPES = "initial.npz", "initial.json"


def save_shapes(tensors: Mapping[str, jax.Array], folder: pathlib.Path) -> None:
  """Writes the shape and the type of each tensor."""
  folder.mkdir(parents=True, exist_ok=True)
  specs = {name: (x.shape, x.dtype.name) for name, x in tensors.items()}
  folders.write_atomically(folder / SHAPES, json.dumps(specs).encode())


def save_values(
  tensors: Mapping[str, jax.Array],
  folder: pathlib.Path,
  fetch: blocks.Fetch = blocks.fetch_here,
  *,
  checksums: Mapping[str, int] | None = None,
  may_replace: Callable[[], bool] = lambda: True,
  check: Callable[[list[str]], None] = lambda names: None,
) -> None:
  """Writes the tensors; only a small part is on the host at any time.

  `may_replace` is asked last, as another loop may have written them meanwhile.
  Before that, `check` gets the names of the f32 tensors that are not finite.
  """
  path = folder / f"{VALUES}.{uuid.uuid4().hex}"
  non_finite: dict[str, None] = {}
  try:
    with zipfile.ZipFile(path, "w") as archive:
      for name, tensor in tensors.items():
        # NumPy's files know no bfloat16; the file of shapes has the true type.
        dtype = tensor.dtype
        descr = dtype.str if dtype.isbuiltin == 1 else f"|V{dtype.itemsize}"
        header = {"descr": descr, "fortran_order": False, "shape": tensor.shape}
        entry = zipfile.ZipInfo(f"{name}.npy")
        if checksums and name in checksums:
          entry.comment = b"%d" % checksums[name]
        with archive.open(entry, "w", force_zip64=True) as file:
          np.lib.format.write_array_header_2_0(file, header)
          # NumPy slices a CPU's array in place, without any program.
          is_here = compiling.is_one_cpu(tensor.sharding)
          source = streams.Source.of(np.asarray(tensor) if is_here else tensor)
          for chunk in streams.chunks([source], fetch):
            file.write(chunk)
            if dtype == np.float32 and not _is_finite(chunk):
              non_finite[name] = None
    check(list(non_finite))
    if may_replace() or not has_values(folder):
      path.replace(folder / VALUES)
  finally:
    path.unlink(missing_ok=True)


def _is_finite(chunk: memoryview) -> bool:
  return bool(np.isfinite(np.frombuffer(chunk, np.float32)).all())


def read_fragment(layout: Layout, p: int, tree: Tree, leaves: Leaves) -> bytes:
  """Returns the f32 bytes of a fragment, and converts no other's leaves."""
  pieces, paths = layout.pieces(p), [spec.path for spec in layout.tensors]
  tensors = [leaves[path] for path in paths]
  if tree.is_in_place(leaves):
    return codecs.to_bytes([tensors[x.tensor].read(x.index) for x in pieces])
  forms, homes = tree.forms(leaves), tree.homes(leaves)
  for i in {piece.tensor for piece in pieces}:
    tensors[i] = to_home(tensors[i], forms[paths[i]], homes[paths[i]])
  return fragment_of(layout, tensors, p)


def has_values(folder: pathlib.Path) -> bool:
  """Whether a loop has left its tensors in this folder, in a whole file."""
  return zipfile.is_zipfile(folder / VALUES)


def read_checksums(
  folder: pathlib.Path, names: Sequence[str]
) -> dict[str, int]:
  """The checksums of these frozen tensors; `ConfigError`.

  Releases up to 0.3.0 stored none, so they are then computed from the values.
  """
  specs, found = shapes(folder), {}
  try:
    with np.load(folder / VALUES, allow_pickle=False) as file:
      for name in names:
        if comment := file.zip.getinfo(f"{name}.npy").comment:
          found[name] = int(comment)
        else:
          found[name] = hash_on_host(file[name].view(specs[name].dtype))
  except (OSError, KeyError, ValueError, zipfile.BadZipFile) as error:
    raise _unreadable(folder / VALUES, error) from error
  return found


def shapes(folder: pathlib.Path) -> dict[str, jax.ShapeDtypeStruct]:
  """The tensors without their values; `ConfigError`."""
  if not (folder / SHAPES).exists():  # release 0.2.0 wrote only the values
    return jax.tree.map(
      lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype), _read(folder)
    )
  try:
    specs = json.loads((folder / SHAPES).read_text())
    return {
      name: jax.ShapeDtypeStruct(tuple(shape), jnp.dtype(dtype))
      for name, (shape, dtype) in specs.items()
    }
  except (OSError, ValueError, TypeError) as error:
    raise _unreadable(folder / SHAPES, error) from error


def values(folder: pathlib.Path) -> dict[str, jax.Array]:
  """The tensors; `ConfigError`."""
  arrays = _read(folder)
  if untyped := [name for name, x in arrays.items() if x.dtype.kind == "V"]:
    specs = shapes(folder)
    arrays |= {name: arrays[name].view(specs[name].dtype) for name in untyped}
  return {name: jnp.asarray(arrays.pop(name)) for name in list(arrays)}


def _read(folder: pathlib.Path) -> dict[str, np.ndarray]:
  try:
    with np.load(folder / VALUES, allow_pickle=False) as file:
      return {name: file[name] for name in file}
  except (OSError, ValueError, zipfile.BadZipFile) as error:
    raise _unreadable(folder / VALUES, error) from error


def _unreadable(path: pathlib.Path, error: Exception) -> ConfigError:
  return ConfigError(
    f"{path} cannot be read ({error}). ddiloco.join writes it: start the "
    "script that joins this run on this machine first."
  )
