# The manual as a site: `make docs`. The hook takes the home page and the navigation from README.md.
site_name: Evershard
site_description: A fault-tolerant parameter server for distributed ML training
strict: true
hooks:
  - scripts/docs_site.py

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
