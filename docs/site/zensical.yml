# The configuration of the site. `.ci/release/site.sh` copies this file to `target`, so paths start there.
site_name: roomcast
site_description: A brokerless Socket.IO adapter for Node.js, Python and Rust
# Only the page for "not found" and the sitemap need it; all other links are relative.
site_url: !ENV SITE_URL
docs_dir: site-pages
site_dir: site
use_directory_urls: false
strict: true

# The site loads nothing from other hosts. The theme would fetch web fonts, Mermaid, and with `repo_url` the repository's statistics.
theme:
  font: false
  features: [content.code.copy, navigation.footer, navigation.sections, search.highlight, toc.follow]
  palette:
    - { media: "(prefers-color-scheme: light)", scheme: default }
    - { media: "(prefers-color-scheme: dark)", scheme: slate }
extra_css: [assets/style.css]
extra_javascript:
  - { path: assets/mermaid.tiny.js, defer: true }

# As close to GitHub's Markdown as Python-Markdown gets.
markdown_extensions:
  - toc:
      permalink: true
      toc_depth: 3
      slugify: !!python/object/apply:pymdownx.slugs.slugify { kwds: { case: lower } }
  - mdx_truly_sane_lists
  - pymdownx.betterem
  - pymdownx.escapeall
  - pymdownx.highlight
  - pymdownx.magiclink
  - pymdownx.saneheaders
  - pymdownx.superfences:
      custom_fences: [{ name: mermaid, class: mermaid }]

plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          paths: [../src/python]
          options:
            # Reads the source and the stub, and never imports the extension module.
            allow_inspection: false
            docstring_style: google
            docstring_section_style: list
            # The last ones are hooks that python-socketio calls.
            filters: ["!^_", "!^pytest_", "!^(set_server|connect|pre_connect|pre_disconnect|can_disconnect|is_connected)$"]
            heading_level: 1
            inherited_members: true
            members_order: [__all__, source]
            merge_init_into_class: true
            separate_signature: true
            show_bases: false
            show_root_heading: true
            show_signature_annotations: true
            show_source: false
            show_symbol_type_heading: true
            signature_crossrefs: true

# The groups of the README's table of pages. This key stays last, because the script appends to it.
nav:
  - Overview: README.md
  - Start:
      - Tutorial: docs/tutorial.md
      - Installation: docs/install.md
      - Node.js: src/nodejs/README.md
      - Python: src/python/README.md
      - Rust: src/README.md
      - Concepts: docs/concepts.md
      - Frameworks: docs/frameworks.md
      - From Redis: docs/from-redis.md
      - Questions: docs/faq.md
  - Build:
      - Replay: docs/replay.md
      - Failure domains: docs/failure-domains.md
      - Presence: docs/presence.md
      - Keys: docs/keys.md
      - NiceGUI and Chainlit: docs/sticky.md
      - Clients: docs/clients.md
      - Recipes: docs/recipes.md
      - Emit from elsewhere: docs/emit-from-elsewhere.md
      - Test a split: docs/test-a-split.md
  - Deploy:
      - Hosts: docs/hosts.md
      - Networks: docs/networks.md
      - Load balancers: docs/load-balancers.md
      - Rebalancing: docs/rebalancing.md
      - Shutdown: docs/shutdown.md
      - Python web servers: docs/python-servers.md
      - Your own machines: docs/machines.md
      - Kubernetes: docs/kubernetes.md
  - Operate:
      - Monitoring: docs/monitoring.md
      - Security: docs/security.md
      - Update: docs/update.md
  - Look up:
      - Contract: docs/contract.md
      - Limits: docs/exceptions.md
      - Reference: docs/reference.md
      - Node.js API:
          - roomcast: docs/api/nodejs/index.md
          - roomcast/client: docs/api/nodejs/client.md
          - roomcast/testing: docs/api/nodejs/testing.md
      - Python API:
          - roomcast: docs/api/python/roomcast.md
          - roomcast.client: docs/api/python/roomcast.client.md
          - roomcast.testing: docs/api/python/roomcast.testing.md
          - roomcast.testing.plugin: docs/api/python/roomcast.testing.plugin.md
      - Rust API:
          - roomcast: docs/api/rust/roomcast/index.html
          - roomcast-testing: docs/api/rust/roomcast_testing/index.html
      - Performance: docs/performance.md
      - Changelog: CHANGELOG.md
  - Internals:
      - Architecture: docs/architecture.md
      - Design:
          - docs/design/membership.md
          - docs/design/liveness.md
          - docs/design/links.md
          - docs/design/client-writes.md
          - docs/design/forwarding.md
          - docs/design/rooms.md
          - docs/design/replay.md
          - docs/design/rebalancing.md
          - docs/design/keys.md
          - docs/design/costs.md
      - Protocol: docs/protocol.md
      - Client protocol: docs/client-protocol.md
      - Contributing: docs/CONTRIBUTING.md
      - Test folders: cluster-tests/README.md
      - Contract suite: cluster-tests/contract/README.md
      - Releasing: docs/releasing.md
