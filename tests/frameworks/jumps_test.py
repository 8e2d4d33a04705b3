"""PyTorch's solvers, self-initializing layers and late loads train well."""

import importlib
import itertools

import pytest

import ddiloco
from tests.loop.solvers_test import CENTERS
from tests.loop.together import train_alone, train_together

torch = pytest.importorskip("torch")
nn, mse_loss = torch.nn, torch.nn.functional.mse_loss
pytestmark = [pytest.mark.live, pytest.mark.slow, pytest.mark.torch]
STEPS = 400
SYNC = {"num_fragments": 2}


def draw(generator, count):
  noise = torch.randn(count, 16, generator=generator)
  return torch.tensor(CENTERS).float()[torch.arange(count) % 6] + noise


def flatten(model):
  return torch.cat([x.detach().ravel() for x in model.parameters()])


class Lsuv(nn.Module):
  def __init__(self):
    super().__init__()
    torch.manual_seed(0)
    self.first, self.last = nn.Linear(16, 8), nn.Linear(8, 16)

  def initialize(self, x):
    self.first.weight.data /= self.first(x).detach().std(0)[:, None]

  def forward(self, x):
    return mse_loss(self.last(self.first(x).tanh()), x / 3)


class Codebook(nn.Module):
  def __init__(self):
    super().__init__()
    self.codes = nn.Parameter(0.3 * torch.tensor(CENTERS).float())

  def initialize(self, x):
    self.codes.data.copy_(x[:6])

  def forward(self, x):
    return (x[:, None] - self.codes).square().sum(2).min(1).values.mean()


class Regression(nn.Linear):
  def __init__(self):
    torch.manual_seed(0)
    super().__init__(12, 4)

  def forward(self, x):
    return mse_loss(super().forward(x[:, :12]), x[:, 12:])


def make_descent(model, generator):
  optimizer = torch.optim.Adam(model.parameters(), 0.01)
  steps = itertools.count()

  def step(model):
    x = draw(generator, 60)
    if not next(steps):
      model.initialize(x)
    optimizer.zero_grad()
    model(x).backward()
    optimizer.step()
    return model

  return step


def make_kmeans(model, generator):
  x = draw(generator, 60)

  def step(model):
    nearest = torch.cdist(x, model.codes.data).argmin(1)
    for i in range(6):
      model.codes.data[i] = x[nearest == i].mean(0)
    return model

  return step


def make_lbfgs(model, generator):
  x = draw(generator, 60)
  optimizer = torch.optim.LBFGS(model.parameters())

  def evaluate():
    optimizer.zero_grad()
    (loss := model(x)).backward()
    return loss

  def step(model):
    optimizer.step(evaluate)
    return model

  return step


SCRIPTS = {
  "lsuv": (Lsuv, make_descent),
  "codebook": (Codebook, make_descent),
  "kmeans": (Codebook, make_kmeans),
  "lbfgs": (Regression, make_lbfgs),
}


def make_script(name, seed):
  kind, make_step = SCRIPTS[name]
  return (model := kind()), make_step(
    model, torch.Generator().manual_seed(seed)
  )


@pytest.mark.parametrize("name", SCRIPTS)
def test_a_lone_learner_trains_as_its_script_does(tmp_path, name):
  alone = train_alone(make_script(name, 0), 30)
  (joined,) = train_together(tmp_path, [make_script(name, 0)], 30, sync=SYNC)
  torch.testing.assert_close(flatten(joined), flatten(alone), rtol=0, atol=1e-3)


@pytest.mark.parametrize("name", SCRIPTS)
def test_two_learners_train_as_well_as_one(tmp_path, name):
  alone = train_alone(make_script(name, 0), STEPS)
  scripts = [make_script(name, m) for m in range(2)]
  train_together(tmp_path, scripts, STEPS, sync=SYNC)
  joined = ddiloco.load_params(tmp_path, like=SCRIPTS[name][0]())
  heldout = draw(torch.Generator().manual_seed(9), 600)
  assert joined(heldout) < 1.1 * alone(heldout)


def test_a_new_run_starts_from_the_weights_that_one_loop_loads(tmp_path):
  torch.manual_seed(0)
  pretrained, *models = (nn.Linear(32, 32) for _ in range(3))
  steps = itertools.count()

  def step(model):
    if not next(steps):
      model.load_state_dict(pretrained.state_dict())
    for x in model.parameters():
      x.data += 2e-4 * torch.randn_like(x)
    return model

  train_together(tmp_path, [(x, step) for x in models], 120, sync=SYNC)
  stored = ddiloco.load_params(tmp_path, like=nn.Linear(32, 32))
  for model in *models, stored:
    error = flatten(model) - flatten(pretrained)
    assert error.norm() < 0.06 * flatten(pretrained).norm()


@pytest.mark.filterwarnings("ignore")
def test_a_trainer_keeps_what_it_loads_unless_the_run_is_under_way(tmp_path):
  trainers = importlib.import_module("tests.frameworks.trainers")

  def train(callbacks, seed, **options):
    weights = trainers.make_model(seed).state_dict()

    def load(state, _):
      if not state.global_step:
        trainer.model.load_state_dict(weights)

    callbacks = [*callbacks, trainers.on("step_begin", load)]
    trainer = trainers.make_trainer(tmp_path, callbacks, **options)
    trainer.train()
    return flatten(trainer.model)

  alone = train([], 1)
  first = train([trainers.make_callback(tmp_path)], 1)
  second = train([trainers.make_callback(tmp_path)], 2, learning_rate=0.0)
  for joined in first, second:
    torch.testing.assert_close(joined, alone, rtol=0, atol=1e-4)
