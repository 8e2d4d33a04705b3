"""The progress line of a live run, for launchers that follow its members."""

from ddiloco.live.monitor import View
from ddiloco.report._display.line import Formatter, Line


def format_view(formatter: Formatter, view: View, now_s: float) -> Line:
  """Returns the line, with what the live learners' heartbeats add to it."""
  formatter.note(view.commit, now_s)
  speed = view.speed_of_all()
  return formatter.format(
    now_s,
    speed=str(speed) if speed.tokens else "",
    members=[view.members[m] for m in view.beat_s if view.is_live(m)],
    coverage=view.coverage,
  )
