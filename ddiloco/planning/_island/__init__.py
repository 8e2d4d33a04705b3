"""What one learner needs of its chips: its arrays and its compiled programs.

It also owns the public modules `aot`, `chips`, `hlo` and `island`.

Within its layer, it may import nothing else.
"""
