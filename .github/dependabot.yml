version: 2
updates:
  - package-ecosystem: cargo
    directory: /
    schedule:
      interval: weekly
    groups:
      compatible:
        update-types: [minor, patch]
        # A new openraft needs the test of mixed releases, so it gets its own pull request.
        exclude-patterns: ["openraft*"]
    ignore:
      # Later versions parse more Lua than any Kong does.
      - dependency-name: luajit-src
  - package-ecosystem: github-actions
    directory: /
    schedule:
      interval: monthly
