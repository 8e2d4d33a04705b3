"""The array programs behind the merge and the outer step.

Within its layer, it may import `codecs`, `coders`, `fragments` and `outer`.
"""
