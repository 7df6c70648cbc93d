# The documentation site: `make docs`. The navigation comes from docs/index.md (scripts/site/pages.py).
site_name: agi.core.dht
site_description: A replicated, self-healing key-value store with no central coordinator
site_url: !ENV [AGI_DHT_SITE_URL, null]
site_dir: dist/site
strict: true
use_directory_urls: false  # so that links also work without a server. Search needs one.

validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

theme:
  name: material
  font: false  # The site loads nothing from other hosts.
  icon:
    logo: material/database
  features:
    - content.code.copy
    - navigation.footer
    - navigation.sections
    - navigation.tabs
    - navigation.top
    - search.highlight
    - toc.follow
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      toggle: {icon: material/weather-night, name: Switch to dark mode}
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      toggle: {icon: material/weather-sunny, name: Switch to light mode}

extra_css: [assets/site.css]

markdown_extensions:
  - tables
  - toc:
      permalink: true
      slugify: !!python/object/apply:pymdownx.slugs.slugify {kwds: {case: lower}}  # the same anchors as on GitHub
  - pymdownx.highlight
  - pymdownx.superfences:
      custom_fences:
        - {name: mermaid, class: mermaid, format: !!python/name:pymdownx.superfences.fence_code_format }

plugins:
  - search:
      separator: '[\s\-,:=()\[\]"`/]+|\.(?!\d)'
  - mkdocstrings:
      handlers:
        python:
          paths: [src]
          options:
            allow_inspection: false  # The package's dependencies are not installed here.
            docstring_options: {warnings: false}  # One entry of `Args:` may describe several arguments.
            docstring_section_style: list
            extensions: [scripts/site/docstrings.py]
            filters: ["!^_", "!^(HasField|ClearField|WhichOneof|DESCRIPTOR|\\w+_FIELD_NUMBER|MetadataEntry)$"]  # and protobuf's own
            inherited_members: true
            line_length: 88
            members_order: source
            merge_init_into_class: true
            separate_signature: true
            show_bases: false
            show_if_no_docstring: true
            show_root_full_path: false
            show_root_heading: true
            show_signature_annotations: true
            show_source: false
            show_symbol_type_heading: true
            signature_crossrefs: true

hooks: [scripts/site/pages.py]
watch: [src]
