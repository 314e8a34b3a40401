site_name: lightning-slowmo
site_description: Local steps with slow momentum, gossip and compressed messages, behind one flag of PyTorch Lightning
copyright: Apache License 2.0
docs_dir: docs
exclude_docs: |
  /site_*.py
  /figures/
  __pycache__/

theme:
  name: material
  font: false                 # the reader's own fonts: nothing is loaded from anywhere
  features: [navigation.tabs, navigation.top, navigation.footer, toc.follow, content.code.copy, search.highlight]
  palette:
    - {media: "(prefers-color-scheme: light)", scheme: default, primary: indigo, accent: deep orange, toggle: {icon: material/weather-night, name: Dark}}
    - {media: "(prefers-color-scheme: dark)", scheme: slate, primary: indigo, accent: deep orange, toggle: {icon: material/weather-sunny, name: Light}}

extra: {generator: false}
extra_css: [site.css]
hooks: [docs/site_hooks.py]
plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          paths: [.]
          options:
            docstring_style: google
            docstring_section_style: list
            heading_level: 3
            members_order: source
            merge_init_into_class: true
            separate_signature: true
            line_length: 100
            show_root_heading: true
            show_root_full_path: false
            show_signature_annotations: true
            show_source: false
            show_symbol_type_heading: true
            extensions: [docs/site_docstrings.py]
            filters: ["!^_"]
            members: false

markdown_extensions:
  - admonition
  - attr_list
  - footnotes
  - md_in_html
  - tables
  - toc: {permalink: true}
  - pymdownx.arithmatex: {generic: true}
  - pymdownx.details
  - pymdownx.highlight: {pygments_lang_class: true}
  - pymdownx.inlinehilite
  - pymdownx.superfences
  - pymdownx.tabbed: {alternate_style: true}

validation:
  nav: {omitted_files: info, not_found: warn, absolute_links: warn}
  links: {not_found: warn, anchors: warn, absolute_links: warn, unrecognized_links: warn}

nav:
  - Start: index.md
  - Tutorial: tutorial.md
  - Concepts: concepts.md
  - Choosing: choosing.md
  - Limits: limits.md
  - Guides:
      - Coming from DDP: how-to/from-ddp.md
      - Fine-tuning on two hosts: how-to/fine-tuning.md
      - Checkpoint files: how-to/checkpoints.md
      - Coming from other libraries: how-to/from-other-libraries.md
      - Multi-node training: how-to/cluster.md
      - Comparing strategies: how-to/compare.md
      - Sync schedules and overlap: how-to/when-to-sync.md
      - Other training loops: how-to/other-loops.md
      - Checking GPUs and network: how-to/check.md
      - Fault-tolerant elastic training: how-to/elastic.md
      - Memory: how-to/memory.md
      - FSDP and large models: how-to/sharding.md
      - Security: security.md
      - My run is slow: how-to/slow-run.md
      - Troubleshooting: troubleshooting.md
  - Recipes:
      - Overview: recipes/README.md
      - Train, resume and evaluate: recipes/train.md
      - Run a sweep: recipes/sweeps.md
      - Reproduce a table: recipes/tables.md
      - Get the data: recipes/data.md
      - Run recipes on a cluster: recipes/cluster.md
      - Use your own model and configurations: recipes/own-model.md
      - Try your own method: recipes/own-method.md
  - Algorithms:
      - Overview: algorithms/index.md
      - The quantized all-reduce: algorithms/quantized.md
      - Lean: algorithms/lean.md
      - Local SGD, SlowMo and DiLoCo: algorithms/local-steps.md
      - Compression and error feedback: algorithms/compressed.md
      - Gossip: algorithms/gossip.md
  - Results:
      - Main results: results.md
      - What is verified against what: verification.md
  - Reference: reference.md
  - Metrics and environment variables: metrics-and-variables.md
  - Contributing:
      - CONTRIBUTING.md
      - Architecture: architecture.md
      - How lean syncs: algorithms/lean-design.md
      - Benchmarks: benchmarks/README.md
      - Changelog: CHANGELOG.md
