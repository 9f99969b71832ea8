site_name: fencepost
site_description: Caching and coordination for Python on Redis or Valkey
site_dir: build/site
use_directory_urls: false

theme:
  name: material
  font: false
  features: [content.code.copy, navigation.sections]

validation:
  omitted_files: warn
  anchors: warn

markdown_extensions:
  - mkdocs-click
  - pymdownx.highlight
  - pymdownx.superfences:
      custom_fences:
        - name: mermaid
          class: mermaid
          format: !!python/name:pymdownx.superfences.fence_code_format
  - toc:
      permalink: true
      toc_depth: 3

hooks: [tools/site_hooks.py]

plugins:
  - search
  - offline
  - mkdocstrings:
      handlers:
        python:
          paths: [src]
          options:
            extensions: [tools/griffe_options.py]
            filters: ["!^_"]
            show_overloads: false
            inherited_members: true
            merge_init_into_class: true
            separate_signature: true
            show_bases: false
            show_root_heading: true
            show_signature_annotations: true
            show_source: false
            docstring_options:
              warn_missing_types: false
              warn_unknown_params: false  # The options classes declare their fields through a TypedDict.
              returns_multiple_items: false
              returns_named_value: false

nav:
  - index.md
  - tutorial.md
  - concepts.md
  - recipes.md
  - windows.md
  - migrating.md
  - Likes in Django: [django-likes.md, django-own-view.md, django-change-setup.md, django-rest-framework.md, django-orm.md]
  - Likes: [adopting-likes.md, fastapi.md, flask.md, reactions.md, likes.md, like-store.md, merging-likes.md, campus.md]
  - Caching: [cache.md, cached-functions.md, cache-writes.md, near-cache.md, hotkeys.md, eviction.md]
  - Coordination: [locks.md, redlock.md, elections.md]
  - Jobs: [jobs.md, workers.md, chains.md, cron.md, job-limits.md, outbox.md, finding-jobs.md]
  - Integrations: [django.md, django-tasks.md, django-schedules.md, django-mail.md, django-guards.md, sqlalchemy.md, transactions.md]
  - Production: [production.md, deployment.md, embedded.md, operations.md, stored-data.md, runbook.md, sql-failures.md, observability.md, dashboard.md, benchmarks.md]
  - Testing: [testing.md, explorer.md]
  - Guarantees:
      - guarantees/client.md
      - guarantees/likes.md
      - guarantees/cache.md
      - guarantees/locks.md
      - guarantees/jobs.md
      - guarantees/partitions.md
  - Reference:
      - reference/tables.md
      - reference/cli.md
      - reference/client.md
      - reference/likes.md
      - reference/cache.md
      - reference/locks.md
      - reference/jobs.md
      - reference/events.md
      - reference/integrations.md
      - reference/testing.md
  - changelog.md
  - Appendices: [reference/rules.md, benchmark-details.md]
