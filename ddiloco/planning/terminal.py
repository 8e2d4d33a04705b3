"""Shows a plan as text for a terminal."""

import textwrap
from collections.abc import Sequence
from typing import Any

from ddiloco.config.types import SECOND_NS
from ddiloco.planning import costs
from ddiloco.planning.goodput import Row
from ddiloco.planning.planner import Plan
from ddiloco.report.formats import columns, count, duration, gib, size


def text(plan: Plan) -> str:
  """The plan in words and tables."""
  budget, points = plan.budget, plan.restore_points
  offers = [f"  {x}" for x in (plan.smaller_interval, plan.one_bit) if x]
  outlooks = {"asked": plan.outlook, "suggested": plan.suggested_outlook}
  forecasts = costs.outlook_table(outlooks)
  pace = f"at that MFU, {count(budget.tokens_per_day)} tokens a day"
  if budget.tokens:
    pace += (
      f"; {count(budget.tokens)} tokens take {describe_days(budget.days)}, "
      f"{count(budget.chip_hours)} chip-hours"
    )
  return "\n".join(
    [
      f"{count(plan.parameters)} parameters, {count(plan.tokens_per_step)} "
      "tokens in a step of all islands",
      "",
      *textwrap.wrap(f"{plan.speed_basis}.", 80, break_on_hyphens=False),
      "",
      *_islands_table(plan.islands),
      "",
      "The longest round, in steps of the fastest island and in s",
      *_exchange_table(plan),
      "",
      *forecasts,
      *([""] if forecasts else []),
      f"decoupled      {_up(plan.decoupled)}; the suggested quorum is "
      f"available {100 * plan.quorum_up:.4g}% of the time",
      f"data-parallel  {_up(plan.data_parallel)}",
      f"speed          {pace}",
      f"syncer         {plan.syncer}",
      *([f"bucket         {plan.price}"] if plan.price else []),
      *([f"evaluation     {plan.evaluation}"] if plan.evaluation else []),
      *([f"restore points {points}"] if points else []),
      "",
      "suggested",
      *(f"  {item}" for item in plan.suggestions),
      "",
      *(["optional", *offers, ""] if offers else []),
      *(f"WARNING  {line}" for line in plan.warnings),
      *([""] if plan.warnings else []),
      "assumed (each is a flag)",
      *(f"  {line}" for line in plan.assumptions),
    ]
  )


def describe_days(days: float) -> str:
  """A run's duration for people."""
  return f"{days:.3g} days" if days > 2 else duration(days * 86_400 * SECOND_NS)


def _islands_table(islands: Sequence[dict[str, Any]]) -> list[str]:
  rows = [
    (
      i,
      island["slice"],
      island["chips"],
      island["hosts"],
      island["batch"],
      f"{island['step_s']:.3g}",
      count(island["tokens_per_s"]),
      f"{100 * island['merge_weight']:.3g}%",
      gib(island["state_bytes"]),
    )
    for i, island in enumerate(islands)
  ]
  head = ("island", "slice", "chips", "hosts", "batch", "step, s", "tokens/s")
  return columns((*head, "weight", "resident"), rows, words=[1])


def _exchange_table(plan: Plan) -> list[str]:
  step_s = min(island["step_s"] for island in plan.islands)
  times = ["round", "send", "syncer", "merge", "fetch", "usual"]
  times += ["slack", "grace"]
  exchanges = {"asked": plan.exchange, "suggested": plan.suggested_exchange}
  rows = [
    (
      name,
      f"{exchange.mean_gbps:.3g}",
      f"{exchange.round_s / step_s:.2g}",
      *(f"{getattr(exchange, f'{time}_s'):.2g}" for time in times),
      size(exchange.up_bytes),
      size(exchange.down_bytes),
    )
    for name, exchange in exchanges.items()
  ]
  head = ("exchange", "mean Gbit/s", "steps", "round, s", *times[1:])
  return columns((*head, "update", "version"), rows, words=[0])


def _up(row: Row) -> str:
  return f"goodput {row.goodput:.2%}, uptime {row.uptime:.2%}"
