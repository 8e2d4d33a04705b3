"""A dress rehearsal of a planned run on one machine (`ddiloco rehearse`).

scale     shrinks a plan's model, parts and clock
program   the stand-in for the model and its train step
role      starts a real syncer or learner at that scale
bucket    the objects of the store
links     latency and bandwidth
server    S3 over HTTP, with a port and a link for each actor
stage     the processes, and what can be seen of them
aging     moves a stopped run to a later round
measures  what is measured
script    the stages and faults, in their order
report    the results as text and JSON
"""
