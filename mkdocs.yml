# The site that `make docs` builds; docs/pages.py says what is on it.
site_name: ddiloco
site_description: Decoupled DiLoCo in JAX
hooks: [docs/pages.py]
use_directory_urls: false  # The site can be read from the disk, without a server.
strict: true
not_in_nav: results  # their index links to them
validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn
nav:
  - Home: README.md
  - Running: docs/running.md
  - Other clusters: launch/scripts/README.md
  - Your own loop: docs/own_loop.md
  - Python API: docs/reference/api.md
  - Commands: docs/commands.md
  - Configuration: docs/configuration.md
  - Protocol: docs/protocol.md
  - Chaos: docs/chaos.md
  - Studies:
      - Running and writing them: docs/studies.md
      - Every claim: experiments/results/README.md
      - Speed: experiments/perf/README.md
      - Goodput: experiments/goodput/README.md
      - Bandwidth: experiments/bandwidth/README.md
      - TPU slices: experiments/tpu/README.md
      - 12 B on four islands: experiments/flagship/README.md
  - Project:
      - Decisions: BUILD_NOTES.md
      - Changes: CHANGELOG.md
