version: 2

updates:
  - package-ecosystem: github-actions
    directory: /
    schedule:
      interval: monthly
    groups:
      actions:
        patterns: ["*"]

  - package-ecosystem: pip
    directory: /.ci
    schedule:
      interval: monthly
    groups:
      release-tools:
        patterns: ["*"]

  # Only the formatters. The other versions in pyproject.toml are deliberate: lower bounds, the group "oldest" that
  # tests them, and the one release of pysyncobj that the Raft engine is written for.
  - package-ecosystem: pip
    directory: /
    schedule:
      interval: monthly
    versioning-strategy: increase
    allow:
      - dependency-name: ruff
      - dependency-name: deno
