# Dependabot reads only files that end in .txt, so it cannot update requirements-dev.lock, and it
# raises each library without resolving the others. So run `make lock` on the branch of its pull
# request; until then, tests/test_locks.py fails there.
version: 2
updates:
  - package-ecosystem: pip
    directory: /docker/locks
    schedule:
      interval: weekly
    groups:
      libraries:
        patterns: ["*"]
