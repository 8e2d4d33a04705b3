"""Shows progress on standard error: in place on a terminal, else as lines."""

from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.progress_bar import ProgressBar
from rich.table import Table
from rich.text import Text

from ddiloco.report._display.line import Line
from ddiloco.report._display.wrapping import wrap, wrap_for_terminal
from ddiloco.report._terminal import printable

_FRAME_EVERY_S = 0.25
_LINE_EVERY_S = 5.0
_BAR_WIDTH_MAX = 60


class Screen:
  """A bar and a line on a terminal that can redraw, and plain lines elsewhere.

  All times are readings of the caller's clock.
  """

  def __init__(self, now_s: float, *, transient: bool = False) -> None:
    """If `transient`, the last frame is erased at the end."""
    self._console = Console(stderr=True, force_jupyter=False)
    self._live: Live | None = None
    if self._console.is_interactive:  # not with TERM=dumb
      self._live = Live(
        console=self._console, auto_refresh=False, transient=transient
      )
    self._begun_s = self._shown_s = now_s

  def __enter__(self) -> "Screen":
    if self._live is not None:
      self._live.start()
    return self

  def __exit__(self, *error: object) -> None:
    if self._live is not None:
      self._live.stop()

  @property
  def redraws(self) -> bool:
    """Whether each line replaces the one before."""
    return self._live is not None

  def is_due(self, now_s: float) -> bool:
    """Whether it is time to show the progress again."""
    every_s = _FRAME_EVERY_S if self.redraws else _LINE_EVERY_S
    return now_s - self._shown_s >= every_s

  def show(self, line: Line, now_s: float, table: Table | None = None) -> None:
    """Shows the progress. Only a terminal gets the bar and the table."""
    self._shown_s = now_s
    text = f"[{now_s - self._begun_s:5.0f} s] {line.text}"
    if self._live is None:
      self.say(wrap_for_terminal(text, self._console.file))
      return
    text = wrap(printable(text), self._console.width)
    parts: list[RenderableType] = [Text(text)]
    if line.done is not None:
      parts.insert(0, self._draw_bar(line.done))
    if table is not None:
      parts.append(table)
    self._live.update(Group(*parts), refresh=True)

  def say(self, text: str) -> None:
    """Prints a line that stays on the screen."""
    if self._live is None:
      print(printable(text), file=self._console.file, flush=True)
    else:
      self._console.print(Text(printable(text)), soft_wrap=True)

  def _draw_bar(self, done: float) -> Table:
    percent = f"{int(100 * done):3d}%"  # rounded down, so that 100% is the end
    width = min(self._console.width - len(percent) - 1, _BAR_WIDTH_MAX)
    row = Table.grid(padding=(0, 1))
    row.add_row(percent, ProgressBar(1.0, done, width=max(width, 1)))
    return row
