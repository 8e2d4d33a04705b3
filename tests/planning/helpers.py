"""A single stage of `ddiloco plan`, for tests."""

from ddiloco.planning import suggestions


def advise(asked):
  """The setting that the planner advises, and its suggestions."""
  draft, _ = suggestions.draft_advice(asked)
  return draft.now, list(draft.suggestions.values())
