"""`python -m ddiloco COMMAND` does the same as `ddiloco COMMAND`."""

from ddiloco import _cli

if __name__ == "__main__":
  _cli.main()
