"""The records and rules by which islands evaluate the merged model.

Within its layer, it may import `learner_types`, `schedule` and `wire`.
"""
