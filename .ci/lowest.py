"""Prints pip constraints that pin each requirement to its lower bound."""

import importlib.metadata
import re

_EXTRAS = "", "gcs", "parquet", "safetensors"

for requirement in importlib.metadata.requires("ddiloco") or ():
  wanted, _, marker = requirement.partition(";")
  extra = re.search(r'extra == "(.*?)"', marker)
  bound = re.match(r"([\w.-]+).*>=([\w.]+)", wanted)
  if bound and (extra[1] if extra else "") in _EXTRAS:
    print(f"{bound[1]}=={bound[2]}")
