"""What one learner needs of its chips: its arrays and its compiled programs.

`ddiloco compile` adds up the CPU compiler's buffers itself, because that
compiler's peak leaves out temporaries. It uses the older code generator for a
round's programs, because the newer one builds a kernel for each piece of an
all-to-all.

It also owns the public modules `aot`, `chips`, `hlo` and `island`.

Within its layer, it may import nothing else.
"""
