"""Every example of the manual has a step, and no step changes its meaning."""

import re

import pytest

from tests.manual import examples, sizes, steps
from tests.manual.examples import PAGES, ROOT, WRITTEN
from tests.manual.pages import STEPS
from tests.manual.steps import Elsewhere, Listed, Run

PAGE = """\
# A page

    first --a \\
      --b=10
    second

```text
    an output
```

1. In a list:
   ```python
   if x:
       y()
   ```
"""


def pair_page(page):
  return steps.pair(STEPS.get(page, []), examples.parse(PAGES[page]))


def list_steps(page, kind):
  return [x for x in pair_page(page) if isinstance(x[0], kind)]


@pytest.mark.parametrize("page", WRITTEN)
def test_every_example_is_run_or_listed(page):
  for step, _ in list_steps(page, Listed):
    assert step.reason.endswith(".")
  for step, example in list_steps(page, Elsewhere):
    file, _, test = step.place.partition("::")
    if test:
      assert f"\ndef {test}(" in (ROOT / file).read_text("utf-8"), step.place
    else:
      assert example.text in [x.text for _, x in list_steps(file, Run)]
  for step, example in list_steps(page, Run):
    for flag in step.sizes.split():
      assert re.fullmatch(sizes.ALLOWED, flag), f"{flag} is no size"
    for printed in step.numbers:
      assert re.fullmatch(r"\d[\d*e]*", printed), f"{printed} is no number"
      assert re.search(steps.find_number(printed), example.text), printed


def test_every_page_with_steps_is_in_the_manual():
  assert set(STEPS) <= set(WRITTEN)


def test_examples_are_found_in_their_order():
  assert examples.parse(PAGE) == [
    examples.Example("first --a --b=10", "sh", 3),
    examples.Example("second", "sh", 5),
    examples.Example("if x:\n    y()\n", "python", 12),
  ]


@pytest.mark.parametrize(
  "words, problem",
  [
    (["second", "y()"], "line 3 is neither run nor listed"),
    (["first", "second"], "line 12 is neither run nor listed"),
    (["first", "y()", "second"], "line 5 is neither run nor listed"),
    (["first", "second", "third", "y()"], "has the words 'third'"),
  ],
)
def test_steps_that_do_not_match_the_page_are_refused(words, problem):
  with pytest.raises(AssertionError, match=problem):
    steps.pair([Run(x) for x in words], examples.parse(PAGE))


def test_sizes_replace_only_whole_numbers_and_no_printed_flag():
  example = examples.Example("run --b=10 --c=100 --d=x10 10s", "sh", 1)
  step = Run("run", "--b=2 --e=3 --e=4", numbers={"10": 1})
  assert step.make_text(None, example) == "run --b=1 --c=100 --d=x10 1s --e=4"
