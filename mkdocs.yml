# The manual as a site: `make docs`. The hook adds README.md as index.md, and the files that pages link to.
site_name: Evershard
site_description: A fault-tolerant parameter server for distributed ML training
strict: true
hooks:
  - scripts/docs_site.py

nav:
  - Home: index.md
  - contents.md
  - Start:
      - install.md
      - guide/tutorial.md
      - concepts.md
      - comparison.md
      - examples/README.md
  - Train:
      - guide/pytorch.md
      - guide/training-loop.md
      - guide/restarts.md
      - guide/daily.md
      - guide/retrieval.md
      - guide/gpu.md
      - guide/pipelining.md
      - guide/resident-rows.md
      - guide/frameworks.md
      - guide/leased-data.md
      - guide/tables.md
      - guide/optimizers.md
      - guide/training-modes.md
      - guide/serving.md
      - guide/reports.md
      - guide/releases.md
      - guide/forgetting.md
      - guide/import-export.md
  - Launch:
      - guide/long-run.md
      - guide/many-ranks.md
      - guide/slurm.md
      - guide/ray.md
      - guide/kubernetes-jobs.md
  - Operate:
      - operations/deploy.md
      - operations/kubernetes.md
      - operations/security.md
      - operations/namespaces.md
      - operations/sizing.md
      - operations/monitoring.md
      - operations/troubleshooting.md
      - operations/backup-restore.md
      - operations/disaster-recovery.md
      - operations/chaos-testing.md
      - operations/upgrade.md
  - Reference:
      - guarantees.md
      - limitations.md
      - reference/performance.md
      - reference/python-torch.md
      - reference/run-details.md
      - reference/stepwise.md
      - reference/checkpoint-details.md
      - reference/building-blocks.md
      - reference/python.md
      - reference/cli.md
      - reference/configuration.md
      - reference/metrics.md
      - guide/rust.md
      - guide/grpc.md
      - reference/older-releases.md
      - CHANGELOG.md
  - Contribute:
      - CONTRIBUTING.md
      - internals/architecture.md
      - internals/decisions.md
      - internals/pytorch-step.md
      - internals/fault-matrix.md
      - internals/formats.md
      - internals/testing.md

validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

theme:
  name: material
  font: false # Pages load nothing from other hosts.
  features:
    - content.code.copy
    - navigation.footer
    - search.highlight
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
    - media: "(prefers-color-scheme: dark)"
      scheme: slate

extra_css:
  - site.css

plugins:
  - search:
      separator: '[\s\-.,:()]+' # So that "push_pull" finds "Table.push_pull(ids".

markdown_extensions:
  - pymdownx.highlight
  - pymdownx.superfences
  - toc:
      permalink: true
      # GitHub's anchors, which the pages link to.
      slugify: !!python/object/apply:pymdownx.slugs.slugify { kwds: { case: lower } }
