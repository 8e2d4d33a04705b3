

@pytest.mark.soak
@pytest.mark.long
def test_every_run_fits_a_v6e_chip(tmp_path):
  (tmp_path / "mine.py").write_text(CONFIG)
  flags = [f"--config={tmp_path}/mine.py"]
  of = own_config.make(ablations.STUDY, flags, 0).study
  largest = {}  # the run with the most sequences at once, for each step
  for run in study.runs(of, of.tokens, 1):
    config = study.config_of(run.arguments)
    learners = config.learners
    at_once = learners.batch_size[0] // learners.microbatches[0]
    assert at_once <= 8, run.name
    key = config.model, config.inner.name, learners.microbatches[0] > 1
    largest[key] = max(largest.get(key, ()), (at_once, run.arguments))
  assert len(largest) >= 7
  for _, arguments in largest.values():
    command = "compile", *arguments, "--topology=v6e:1x1", "--nolargest_batch"
    done = subprocess.run(
      [sys.executable, "-m", "ddiloco", *command],
      cwd=tmp_path,
      env=processes.environment(PYTHONPATH=str(ROOT)),
      capture_output=True,
      text=True,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    (line,) = re.findall("(?m)^memory of a chip.*", done.stdout)
    print(line)
    assert "DOES NOT FIT" not in done.stdout
