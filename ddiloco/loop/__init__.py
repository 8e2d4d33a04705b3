"""A user's own training loop as a learner: `ddiloco.join`.

The checksums of `frozen` leaves are computed on the devices, without gathering
a tensor. They are those of the first loop that joins. A workdir keeps the
frozen values of its first loop for `load_params`, and later loops do not
replace them.

`Island.step` waits for the step that is handed in. With JAX's arrays, and with
PyTorch's on CUDA, it does so only five times, and afterwards waits for the one
before. A loss that is not ready when its step is handed in is recorded one step
late. After four intervals, the learner logs the real H and the share of its
work that is merged. It logs them again when H has halved or doubled, and warns
if the share stays below 80%.

`torch_devices` has what is specific to CUDA, and `pending` the interface of the
values that it reads late. `torch_listing` looks at all tensors in each step.

Leaves stay in the user's form, because converting the whole model would cost a
float32 copy in every step.

An update of bfloat16 leaves is measured from the rounded master copy. Otherwise
rounding would count as training, and undo small outer steps.

JAX's key-value store decides whether processes with their own parameters are
one learner. A collective would hang scripts in which each process is a learner.
This uses a private part of JAX, through `ddiloco.live.coordination`.

`average` exchanges states in float32, and leaves old ones out. A state is old
if it was written more than one sync interval before the caller's previous call.
For its first call, the time at which it joined counts as the previous call. A
learner that has left waits up to 30 s for the peers that it has trained with.

`buffers` and `torch_tensors` read the tensors that are not merged, and `keeper`
stores those that steps change. `last_weights` stores a loop's weights when it
leaves, for the final model, and `ending` tells whether the run still needs that
loop's syncer. `bounds` finds the ranges and masks that steps enforce.

`gradient_sizes` measures what an update tells the merge of the optimizer's
moments, and `torch_moments` measures those of PyTorch.

`observers` has the interface of the checks and logs that watch each step, such
as those in `advice`, `first_steps`, `late_changes`, `masters` and `timing`.
`host_memory` warns of a host that is too small. `callbacks` serves the adapters
for Keras and transformers.
"""
