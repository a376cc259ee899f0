# `make docs` stages the pages with docs/pages.py, then builds the site into site/.
site_name: manyhands
site_description: Make PyTorch scripts train faster, on one machine or on several
docs_dir: build/docs
site_dir: site
use_directory_urls: false # so that it can be opened from the disk

theme:
  name: material
  font: false # nothing is fetched from elsewhere
  features: [navigation.tabs, navigation.sections, navigation.top, toc.follow, content.code.copy]
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      primary: teal
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      primary: teal

nav:
  - Home: index.md
  - Tutorial: tutorial.md
  - Guides: [accelerate.md, sweeps.md, workers.md, machines.md, train.md, files.md, strategies.md, partitions.md, predictions.md]
  - Reference: [commands.md, library.md, names.md, engine.md, trials.md, platforms.md, SECURITY.md]
  - Measurements: results.md
  - Project: [design.md, CONTRIBUTING.md, CHANGELOG.md]

extra_css: [site.css]

plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          paths: [src]
          options:
            extensions: [docs/docstring_lists.py]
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
