"""The syncer's arrays: global parameters, outer states, answers held."""

import functools
from collections.abc import Collection, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np

from ddiloco.algo import codecs, downlink, merge
from ddiloco.algo.fragments import Layout, take
from ddiloco.algo.outer import OuterStep
from ddiloco.config import Config
from ddiloco.engine.loading import make_downlink, make_outer
from ddiloco.protocol.keys import AnswerId
from ddiloco.protocol.messages import Counted


class Fragment(NamedTuple):
  """One version of a fragment, as the syncer goes on from it."""

  params: tuple[Any, ...]
  outer: Any  # the outer optimizer's state
  residual: codecs.Residual = ()  # what steps down have left out
  payload: codecs.Payload | None = None  # the encoded step to a candidate


class SyncerArrays:
  """The JAX side of the syncer's plane."""

  def __init__(
    self,
    config: Config,
    layout: Layout,
    codec: codecs.Codec,
    *,
    device: jax.Device | None = None,
  ):
    """Takes the fragments, how answers are encoded, and where to compute.

    That is on JAX's default device where none is given.
    """
    self._config, self._layout = config, layout
    self._codec, self._device = codec, device
    self.downlink = make_downlink(config, layout)
    self._shapes = [layout.shapes(p) for p in range(layout.num_fragments)]
    self._mergers, self._outer = [], []
    for p, shapes in enumerate(self._shapes):
      paths = [layout.tensors[piece.tensor].path for piece in layout.pieces(p)]
      rules = [merge.merge_rule(config.merge, path) for path in paths]
      scope = config.merge.rda_scope
      self._mergers.append(merge.Merger(codec, shapes, rules, scope))
      self._outer.append(_outer_step(make_outer(config.outer), shapes))
    self._fragments: dict[int, Fragment] = {}
    self._candidates: dict[int, dict[int, Fragment]] = {}
    self._answers: dict[AnswerId, dict[int, merge.Answer]] = {}

  # --- Parameters -----------------------------------------------------------

  def initialise(self, leaves: Sequence[np.ndarray]) -> None:
    """Takes a program's initial parameters, in the layout's order."""
    for p in range(self._layout.num_fragments):
      pieces = take(self._layout.pieces(p), leaves)
      params = tuple(np.array(piece, np.float32) for piece in pieces)
      outer = self._outer[p].init(params)
      self._fragments[p] = Fragment(params, outer, self._first_residual(p))

  def _first_residual(self, p: int) -> codecs.Residual:
    if self.downlink is None:
      return ()
    return self.downlink.codec.init(self._shapes[p])

  def load(self, p: int, params: bytes, outer: bytes) -> None:
    """Takes a stored version of a fragment; `ValueError` if it is another's."""
    tensors = codecs.unpack(codecs.f32_specs(self._shapes[p]), params)
    template = self._outer[p].template, self._first_residual(p)
    self._fragments[p] = Fragment(tensors, *codecs.unpack(template, outer))

  def capture(self) -> dict[int, Fragment]:
    """The fragments as of the newest commit; nothing changes them."""
    return dict(self._fragments)

  def pack(self, fragment: Fragment) -> tuple[bytes, bytes, bytes | None]:
    """The bytes of a fragment, its outer state, and the encoded step to it.

    The downlink's residual follows the outer optimizer's own state. There is
    no step to version 0, nor where none are published.
    """
    params, outer, residual, payload = fragment
    step = None if payload is None else codecs.to_bytes(payload)
    return codecs.to_bytes(params), codecs.to_bytes((outer, residual)), step

  def keep(self, fragments: Collection[int]) -> None:
    """Drops all fragments but these."""
    self._fragments = {p: self._fragments[p] for p in sorted(fragments)}

  def warm_up(self) -> None:
    """Compiles inspecting, merging and stepping before the first answer."""
    with jax.default_device(self._device):  # else all is compiled again there
      for p in self._fragments:
        specs = self._codec.payload_spec(self._shapes[p])
        payload = codecs.unpack(specs, bytes(codecs.num_bytes(specs)))
        norms = codecs.norms(self._codec, self._shapes[p], payload)
        answer, merger = merge.Answer(payload, norms), self._mergers[p]
        merger.merge([answer], [1.0])
        several = merge.PASS + 1  # in one pass, and one more
        merged = merger.merge([answer] * several, [1 / several] * several)
        jax.block_until_ready(self._step(1, p, merged))

  # --- Answers --------------------------------------------------------------

  def inspect(
    self, key: AnswerId, due: Sequence[int], data: bytes
  ) -> tuple[int, ...] | None:
    """Holds an answer of the right size; its norms, None if not finite."""
    specs = [self._codec.payload_spec(self._shapes[p]) for p in due]
    answer, norms = {}, []
    for p, payload in zip(due, codecs.unpack(specs, data), strict=True):
      with jax.default_device(self._device):
        payload = jax.device_put(payload)  # else the merge copies it again
        lengths = codecs.norms(self._codec, self._shapes[p], payload)
      norms.append(codecs.fragment_norm(lengths))
      if norms[-1] is None:
        return None
      answer[p] = merge.Answer(payload, lengths)
    self._answers[key] = answer
    return tuple(norms)

  def drop(self, key: AnswerId) -> None:
    """Lets go of an answer, if it is held."""
    self._answers.pop(key, None)

  # --- Rounds ---------------------------------------------------------------

  def merge(
    self, t: int, p: int, index: int, counted: Sequence[Counted]
  ) -> Fragment:
    """Dispatches one fragment's merge and outer step, as round t's candidate.

    It is the `index`-th of the round; answers are folded in their order.
    """
    offers = [item.contributions[index] for item in counted]
    weights = merge.token_weights([(x.tokens, x.steps) for x in offers])
    answers = [self._answers[AnswerId.of(t, item)][p] for item in counted]
    with jax.default_device(self._device):
      merged = self._mergers[p].merge(answers, weights)
      fragment = self._step(t, p, merged)
    self._candidates.setdefault(t, {})[p] = fragment
    return fragment

  def _step(self, t: int, p: int, merged: Any) -> Fragment:
    """Takes the outer step; with a downlink, the step as it is decoded."""
    old = self._fragments[p]
    new, outer = self._outer[p].apply(old.params, old.outer, merged, t)
    if self.downlink is None:
      return Fragment(new, outer)
    codec = self.downlink.codec
    words = codecs.rounding_words(self._config.seed, None, t, 0, p)
    payload, residual = downlink.step_encoder(codec)(
      old.residual, old.params, new, words
    )
    params = downlink.step_adder(codec)(old.params, payload)
    return Fragment(params, outer, residual, payload)

  def close(self, t: int, won: bool) -> None:
    """Adopts round t's candidate if it has won; drops the round's answers."""
    fragments = self._candidates.pop(t)
    if won:
      for p, fragment in fragments.items():
        fragment = fragment._replace(payload=None)
        self._fragments[p] = jax.tree.map(np.asarray, fragment)
    # A copy of the keys: other threads add answers meanwhile.
    for key in [key for key in list(self._answers) if key.round <= t]:
      self._answers.pop(key, None)


# Checked once for all the syncer's lives that one process simulates or replays.
_outer_step = functools.cache(OuterStep)
