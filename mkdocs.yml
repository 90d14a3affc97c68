# The manual as a site: mkdocs serve, or mkdocs build. It loads nothing from other hosts.
site_name: lmres
strict: true
use_directory_urls: false
exclude_docs: |
  *.py
  __pycache__/
hooks: [docs/source_pages.py]
validation: {omitted_files: warn, absolute_links: warn, unrecognized_links: warn, anchors: warn}
not_in_nav: /source/

theme:
  name: material
  font: false
  features: [content.code.copy, navigation.sections, navigation.footer, search.highlight]
  palette:
    - media: "(prefers-color-scheme)"  # without this entry, the theme of the first visit is kept
      toggle: {icon: material/brightness-auto, name: Switch to the light theme}
    - media: "(prefers-color-scheme: light)"
      scheme: default
      toggle: {icon: material/brightness-7, name: Switch to the dark theme}
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      toggle: {icon: material/brightness-4, name: Follow the system theme}
extra_css: [site.css]

markdown_extensions:
  - pymdownx.superfences
  - toc:
      permalink: true
      slugify: !!python/object/apply:pymdownx.slugs.slugify {kwds: {case: lower}}  # the anchors of git hosts

plugins:
  - search:
      separator: '[\s\-.,:;=()]+'  # a part of a dotted name is found, too

nav:
  - Overview:
      - README.md
      - how-it-works.md
      - comparison.md
      - migrating.md
  - Guides:
      - guides/loop.md
      - guides/own-trainer.md
      - guides/transformers.md
      - guides/lightning.md
      - guides/torchtitan.md
      - guides/large-job.md
      - guides/slurm.md
      - guides/kubernetes.md
      - guides/ssh.md
      - guides/update.md
  - Operation:
      - launch.md
      - rehearse.md
      - doctor.md
      - sizing.md
      - drill.md
      - security.md
      - watching.md
      - alerts.md
      - checkpoints.md
      - troubleshooting.md
  - The training state:
      - state.md
      - resume.md
      - code.md
      - resizing.md
      - frameworks.md
      - enable.md
  - Failures:
      - failures.md
      - detection.md
      - bad-numbers.md
      - ending.md
      - quorum.md
      - torchft.md
  - Reference:
      - reference/policy.md
      - reference/options.md
      - reference/cli.md
      - reference/exit-codes.md
      - reference/fixed-limits.md
      - reference/status.md
      - reference/events.md
      - reference/metrics.md
      - reference/patches.md
      - reference/api.md
  - What to expect:
      - guarantees.md
      - limits.md
      - numbers.md
