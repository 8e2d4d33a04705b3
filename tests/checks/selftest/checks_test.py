"""Each check of the self-test passes where all is well, and can fail."""

import itertools
import json

import jax
import jax.numpy as jnp
import pytest
from msgspec.structs import replace

from ddiloco.algo import downlink
from ddiloco.checks.selftest import devices, record, steps, storage, suite
from ddiloco.checks.selftest.hosts import Hosts
from ddiloco.config import derived, from_dict
from ddiloco.engine import sizes as sizes_lib
from ddiloco.engine.learner import arrays, trainer
from ddiloco.live.checkpoint import Checkpoints
from ddiloco.lm import attention
from ddiloco.protocol import keys
from ddiloco.store.exchange import TensorStoreExchange
from tests.checks.selftest.results import STEPS, STORE
from tests.launch.commands import contents, flip
from tests.sim import program
from tests.sim.small import make_config
from tests.store import stores

CONFIG = make_config(codec={"down": "int4"}, live={"part_bytes": 4096})
SIZES = sizes_lib.Sizes((40_000, 9), (0, 0), (20_000, 9), (5_000, 9), 0, 0, 0)


def language_model(**model):
  model |= {"fused_attention": True, "compute_dtype": "bfloat16"}
  data = {"sequence_length": 128, "separate": True}
  return from_dict({"model": model, "data": data, "stop": {"rounds": 10}})


def run_suite(folder, config=CONFIG, *, url="", allow_cpu=True):
  lines = []
  options = suite.Options(config, 0, url, folder, 6, allow_cpu)
  report = suite.run(options, Hosts(), lines.append)
  return report, {x.name: x for x in report.checks}, lines


@pytest.fixture(name="no_codecs")
def no_codecs_fixture(monkeypatch):
  """Leaves out the check that compiles the most."""
  monkeypatch.setattr(
    devices, "check_codec_bits", lambda *_: record.CheckResult("skip", "")
  )


def test_a_cpu_fails_and_nothing_is_trained_on_it(tmp_path):
  report, checks, lines = run_suite(tmp_path, allow_cpu=False)
  assert report.failed == ["devices"] and report.with_exchange is None
  assert {x.status for x in report.checks[1:]} == {"skip"}
  assert lines[0].startswith("FAIL devices") and "--allow_cpu" in lines[0]
  assert len(lines) == len(checks) == 11


def test_missing_devices_fail():
  config = make_config(learners={"devices": (16,), "batch_size": (16,)})
  found = devices.check_devices(devices.describe(), config, 0, allow_cpu=True)
  assert found.status == "fail" and "learners.devices to 8" in found.remedy


def test_hosts_with_different_versions_fail():
  class TwoHosts(Hosts):
    def gather(self, text):
      return [text, json.dumps(json.loads(text) | {"jaxlib": "0.1"})]

  found = devices.check_versions(devices.describe(), CONFIG, TwoHosts())
  assert found.status == "fail" and found.text.endswith("differ in jaxlib")


def test_a_decoder_that_is_one_bit_off_fails(monkeypatch):
  monkeypatch.setattr(devices, "CHAINED_STEPS", 10)
  assert (
    devices.check_codec_bits(CONFIG, jax.devices()[:2], ["int4"]).status == "ok"
  )
  adder = downlink.step_adder

  def one_bit_off(codec, shardings=None):
    def decode(payload, shapes):
      first, *rest = codec.decode(payload, shapes)
      words = jax.lax.bitcast_convert_type(first, jnp.uint32)
      words = words.at[-1, -1].set(words[-1, -1] ^ 1)
      return jax.lax.bitcast_convert_type(words, jnp.float32), *rest

    if shardings is None:  # the CPU's
      return adder(codec)
    return adder(codec._replace(decode=decode), shardings)

  monkeypatch.setattr(devices, "step_adder", one_bit_off)
  found = devices.check_codec_bits(CONFIG, jax.devices()[:2], ["int4"])
  assert found.status == "fail" and "int4 decodes" in found.text
  assert "codec.down=none" in found.remedy


def test_a_wrong_encoder_fails(monkeypatch):
  monkeypatch.setattr(devices, "CHAINED_STEPS", 1)
  encoder = arrays.encoder

  def swapped(*arguments):
    return lambda r, x, y, words: encoder(*arguments)(r, y, x, words)

  monkeypatch.setattr(devices, "encoder", swapped)
  found = devices.check_codec_bits(CONFIG, jax.devices()[:2], ["int4"])
  assert found.status == "fail" and "int4 encodes" in found.text


def test_a_kernel_that_ignores_documents_fails(monkeypatch):
  config = language_model()
  assert (
    devices.check_attention(config).status == "warn"
  )  # A CPU has no kernel.
  monkeypatch.setattr(attention, "fused", lambda x, *_: attention.causal(x))
  found = devices.check_attention(config)
  assert found.status == "fail" and "fused_attention=False" in found.remedy


@pytest.mark.soak
def test_the_tpu_kernel_passes_in_the_interpreter(monkeypatch):
  def interpreted(window, local, shape, documents, rows):
    return attention.splash(window, documents, rows, interpret=True)

  monkeypatch.setattr(attention, "fused", interpreted)
  config = language_model(local_per_global=1, local_window=32, layers=2)
  assert devices.check_attention(config).status == "ok"


def test_the_store_gets_true_sizes_and_a_run_is_left_alone(
  tmp_path, monkeypatch
):
  run = TensorStoreExchange(str(tmp_path))
  for key in (storage._UPDATE, storage._FRAGMENT, keys.commit(0)):
    run.put(key, b"the run's")
  before, entries = contents(tmp_path), set(tmp_path.iterdir())
  scratch, sizes = storage.Scratch(str(tmp_path), "selftest-1", CONFIG), []
  put = scratch.exchange.put
  monkeypatch.setattr(
    scratch.exchange, "put", lambda k, v: (sizes.append(len(v)), put(k, v))
  )
  outcome, found = storage.check_store(scratch, CONFIG, SIZES)
  assert outcome.status == "ok" and sizes[-2:] == [20_000, 40_000]
  assert (found.update_bytes, found.fragment_bytes) == (20_000, 40_000)
  scratch.upload(bytes(20_000))
  scratch.clean()
  assert contents(tmp_path) == before and set(tmp_path.iterdir()) == entries


@pytest.mark.soak
def test_a_bucket_is_left_as_it_was():
  url = stores.new_s3_url()
  run = TensorStoreExchange(url)
  run.put(storage._UPDATE, b"the run's")
  scratch = storage.Scratch(url, "selftest-1", CONFIG)
  assert storage.check_store(scratch, CONFIG, SIZES)[0].status == "ok"
  scratch.upload(bytes(20_000))
  assert len(run._store.names("")) > 2
  scratch.clean()
  assert run._store.names("") == [storage._UPDATE]
  assert run.get(storage._UPDATE).value == b"the run's"


def test_a_store_that_alters_large_objects_fails(tmp_path, monkeypatch):
  put = TensorStoreExchange.put

  def altering(self, key, value):
    put(self, key, flip(value) if len(value) == 40_000 else value)

  monkeypatch.setattr(TensorStoreExchange, "put", altering)
  scratch = storage.Scratch(str(tmp_path), "selftest-1", CONFIG)
  outcome, found = storage.check_store(scratch, CONFIG, SIZES)
  assert outcome.status == "fail" and "40 kB" in outcome.text and not found


def test_a_store_without_conditional_writes_fails(tmp_path, monkeypatch):
  def always(self, key, value, durable=False):
    self.put(key, value)
    return True

  monkeypatch.setattr(TensorStoreExchange, "put_if_absent", always)
  scratch = storage.Scratch(str(tmp_path), "selftest-1", CONFIG)
  outcome, _ = storage.check_store(scratch, CONFIG, SIZES)
  assert outcome.status == "fail" and "not safe" in outcome.text


def test_an_error_is_printed_but_not_recorded(tmp_path):
  (tmp_path / "private-name").touch()
  url = str(tmp_path / "private-name" / "run")
  report, checks, lines = run_suite(tmp_path, url=url, allow_cpu=False)
  assert checks["store"].status == "fail" and "rights" in checks["store"].remedy
  assert "private-name" in lines[4]
  assert "private-name" not in record.to_json(report)


@pytest.mark.slow
@pytest.mark.parametrize("down", ["int4", "none"])
@pytest.mark.ci_cases("int4")
def test_steps_are_timed_with_rounds(tmp_path, no_codecs, monkeypatch, down):
  uploads = []
  monkeypatch.setattr(storage.Scratch, "upload", lambda _, x: uploads.append(x))
  config = CONFIG.with_keys("codec", down=down)
  report, checks, _ = run_suite(tmp_path, config, url=str(tmp_path))
  assert report.failed == [] and checks["checkpoint"].status != "skip"
  assert checks["probe"].status == "ok"
  assert report.with_exchange.rounds == report.with_exchange.steps > 0
  first = sizes_lib.of_config(derived.widen_codecs(config))
  assert len(uploads[0]) in first.answer
  assert list(tmp_path.iterdir()) == []


def test_a_loss_that_is_not_finite_fails(tmp_path, no_codecs, monkeypatch):
  kind = type(program.build(CONFIG, 0, cache_dir=""))
  monkeypatch.setattr(
    kind, "step", lambda self, state, *_: (state, {"loss": jnp.nan})
  )
  report, checks, _ = run_suite(tmp_path)
  assert report.failed == ["steps"] and "not finite" in checks["steps"].text


@pytest.mark.slow
def test_no_memory_for_a_probe_fails(tmp_path, no_codecs, monkeypatch):
  def exhausted(*_):
    raise MemoryError("RESOURCE_EXHAUSTED")

  monkeypatch.setattr(trainer, "copied", exhausted)
  report, checks, _ = run_suite(tmp_path)
  assert report.failed == ["probe"]
  assert "sync.outlier_factor=0" in checks["probe"].remedy
  unguarded = CONFIG.with_keys("sync", outlier_factor=0.0)
  assert run_suite(tmp_path, unguarded)[1]["probe"].status == "skip"


@pytest.mark.slow
def test_a_batch_that_cannot_be_repeated_is_a_warning(
  tmp_path, no_codecs, monkeypatch
):
  kind, calls = type(program.build(CONFIG, 0, cache_dir="")), itertools.count()
  make = kind.batch
  monkeypatch.setattr(
    kind, "batch", lambda self, _, count: make(self, next(calls), count)
  )
  check = run_suite(tmp_path)[1]["probe"]
  assert check.status == "warn" and "the same step has" in check.text


def test_no_memory_for_the_anchors_fails(tmp_path, no_codecs, monkeypatch):
  def exhausted(*_):
    raise MemoryError("RESOURCE_EXHAUSTED")

  monkeypatch.setattr(steps, "LearnerArrays", exhausted)
  report, checks, _ = run_suite(tmp_path)
  assert report.failed == ["exchange"]
  assert "learners.batch_size" in checks["exchange"].remedy


def test_full_memory_and_a_costly_exchange_are_warnings():
  assert steps.judge(STEPS, STEPS).status == "ok"
  full = replace(STEPS, device_peak_bytes=99, device_limit_bytes=100)
  assert steps.judge(full).status == "warn"
  slow = steps.judge(replace(STEPS, step_s=2 * STEPS.step_s), STEPS)
  assert slow.status == "warn" and "+100.0%" in slow.text


def test_a_link_that_is_too_slow_is_a_warning():
  assert storage.check_link_speed(CONFIG, SIZES, STORE, STEPS).status == "ok"
  slow = replace(STORE, up_gbps=20_009 * 8 / 6 / 1e9)  # 6 s for 3 steps of 1 s
  found = storage.check_link_speed(CONFIG, SIZES, slow, STEPS)
  assert found.status == "warn" and "busy 200%" in found.text
  assert "real H about 6." in found.remedy
  far = storage.check_link_speed(
    CONFIG, SIZES, replace(STORE, round_trip_s=1.3), STEPS
  )
  assert far.status == "warn" and "real H" in far.remedy


def test_a_damaged_checkpoint_fails(tmp_path, monkeypatch):
  folder, save = storage.folder_of(CONFIG, 0, tmp_path), Checkpoints.save

  def damaging(self, state, position, sums):
    save(self, {"w": state["w"].at[3].add(1)}, position, sums)

  monkeypatch.setattr(Checkpoints, "save", damaging)
  outcome, found = storage.check_checkpoints(
    {"w": jnp.arange(8.0)}, folder, Hosts()
  )
  assert outcome.status == "fail" and not found and not folder.exists()


def test_checkpoints_are_tried_beside_those_of_a_run(tmp_path):
  config = CONFIG.with_keys("live", checkpoints=f"{tmp_path}/{{learner}}")
  folder = storage.folder_of(config, 1, tmp_path / "selftest-1")
  assert str(folder) == f"{tmp_path}/1/selftest-1"
  (tmp_path / "1").touch()
  outcome, _ = storage.check_checkpoints({}, folder, Hosts())
  assert outcome.status == "fail" and "cannot be written" in outcome.text
