# The site that `make docs` builds; docs/pages.py says what is on it.
site_name: ddiloco
site_description: Decoupled DiLoCo in JAX
hooks: [docs/pages.py]
theme:
  name: material
  font: false  # It would be downloaded.
  features: [navigation.tabs, content.code.copy, toc.integrate]
plugins: [search, offline]
markdown_extensions: [pymdownx.highlight, pymdownx.superfences]
extra_css: [docs/site.css]
extra:
  polyfills: [docs/iframe-worker.js]
use_directory_urls: false  # The site can be read from the disk, without a server.
strict: true
not_in_nav: |  # Other pages link to these.
  results
validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn
nav:
  - Home: README.md
  - Index: docs/index.md
  - Tutorial: docs/tutorial.md
  - Your first accelerator: docs/how-to/first-accelerator.md
  - Try an idea:
      - Try an idea: docs/how-to/try-an-idea.md
      - Pre-training: docs/how-to/pretraining.md
      - Choosing settings: docs/how-to/settings.md
      - Your own data: docs/how-to/own-data.md
      - Your own model: docs/how-to/own-model.md
      - Your own loop: docs/how-to/own-loop.md
      - Fine-tuning: docs/how-to/fine-tuning.md
      - Evaluating a run: docs/how-to/evaluating.md
      - Configs and examples: experiments/README.md
  - Reproduce the paper:
      - Reproduce the paper: docs/how-to/reproduce.md
      - Its tables and figures: experiments/results/paper.md
      - Differences from the paper: docs/explanation/paper.md
      - All studies: experiments/results/README.md
      - Goodput: experiments/goodput/README.md
      - Bandwidth: experiments/bandwidth/README.md
  - Run on TPUs:
      - Run on TPUs: docs/how-to/tpu-vms.md
      - Emulating slices: docs/how-to/mixed-slices.md
      - Checking a run: docs/how-to/planning.md
      - Large corpora: docs/how-to/large-corpora.md
      - Several machines: docs/how-to/several-machines.md
      - GKE, Slurm, SkyPilot and Ray: docs/how-to/clusters.md
      - Scripts for clusters: launch/scripts/README.md
      - MaxText: docs/how-to/maxtext.md
      - Steering a run: docs/how-to/steering.md
      - Recovering a run: docs/how-to/recovering.md
      - 12 B on four islands: experiments/flagship/README.md
  - Reference:
      - Troubleshooting and exit codes: docs/how-to/troubleshooting.md
      - Upgrading: docs/how-to/upgrading.md
      - Commands: docs/reference/commands.md
      - Config keys: docs/reference/config.md
      - Metrics: docs/reference/metrics.md
      - Python API: docs/reference/api.md
      - Signatures: docs/reference/signatures.md
      - ddiloco.join: docs/reference/join.md
      - Extensions: docs/how-to/extending.md
      - Studies: docs/studies.md
      - Data: docs/reference/data.md
      - Models: docs/reference/models.md
      - Workdir and summary.json: docs/reference/workdir.md
      - Fault scripts: docs/reference/faults.md
      - Plans, rehearsals and self-tests: docs/reference/planning.md
      - The launcher for TPU VMs: docs/reference/tpu-vms.md
      - The store: docs/reference/store.md
      - The bucket: docs/reference/bucket.md
      - Limits: docs/reference/limits.md
      - Speed: experiments/perf/README.md
  - Explanation:
      - The protocol: docs/protocol.md
      - Large models and long runs: docs/explanation/large_models.md
      - Slow networks: docs/explanation/networks.md
      - Faulty learners: docs/explanation/faulty_learners.md
      - Glossary: docs/explanation/glossary.md
  - Project:
      - Contributing: CONTRIBUTING.md
      - Map of the code: docs/explanation/code_map.md
      - CI, accelerators and launchers: docs/ci.md
      - Chaos tests: docs/chaos.md
      - Design decisions: BUILD_NOTES.md
      - Changelog: CHANGELOG.md
