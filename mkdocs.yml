# `make docs` builds the site from README.md and the pages of docs/ into site/.
site_name: manyhands
site_description: Train a PyTorch model with many workers, and know what it costs
docs_dir: docs
site_dir: site
use_directory_urls: false # so that it can be opened from the disk
exclude_docs: "*.py"

theme:
  name: material
  font: false # nothing is fetched from elsewhere
  features: [navigation.tabs, navigation.top, toc.follow, content.code.copy]
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      primary: teal
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      primary: teal

nav:
  - Manual:
      - manyhands: index.md
      - One line: accelerate.md
      - Keep your loop: own-loop.md
      - Start: start.md
      - Strategies: strategies.md
      - Cutting: cutting.md
      - Compression: compression.md
      - Operators: operators.md
      - Costs: costs.md
      - Machines: machines.md
      - Studies: studies.md
      - Results: results.md
  - Reference:
      - Library: library.md
      - Commands: commands.md
  - Project:
      - Design: design.md
      - Contributing: CONTRIBUTING.md
      - Security: SECURITY.md
      - Changes: CHANGELOG.md

extra_css: [site.css]
hooks: [docs/pages.py]

plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          paths: [src]
          options:
            extensions: [docs/pages.py:Columns]
            docstring_style: null # ours are prose in Markdown
            heading_level: 3
            members_order: source
            merge_init_into_class: true
            separate_signature: true
            show_bases: false
            show_root_heading: true
            show_signature_annotations: true
            show_source: false
            filters: ["!^_"]

markdown_extensions:
  - admonition
  - pymdownx.highlight
  - pymdownx.superfences

validation:
  links: { not_found: warn, anchors: warn, absolute_links: warn, unrecognized_links: warn }
