"""The guard: which updates are limited or refused, and who is dismissed.

The syncer calls `limits`, which gives each update its verdict, from its size
and the harm that its learner reports. `conduct` keeps the learners' records,
and `findings` puts them into words.

Almost all runs are healthy, so by default a refusal needs proof, and other
suspects are only named. The history has no sizes of single learners. It then
fits into every commit, and a learner that joins is judged from its first
update.
"""
