"""Makes text from users and from other processes safe to print."""


def printable(text: str) -> str:
  """The text with "?" for each character that a terminal would act on."""
  return "".join(c if c.isprintable() or c in "\n\t" else "?" for c in text)
