# Every check is a make target, so that it runs the same way locally.
name: CI
on:
  push: {branches: [main], tags: ["v*"]}
  pull_request:
  schedule: [{cron: "17 3 * * 1"}]  # weekly, to catch breakage from new torch and Lightning releases
  workflow_dispatch:

permissions: {contents: read}
# The event is part of the group, so that a push to main does not cancel the weekly run.
concurrency: {group: "${{ github.workflow }}-${{ github.event_name }}-${{ github.ref }}", cancel-in-progress: true}
env: {OMP_NUM_THREADS: "1", UV_TORCH_BACKEND: cpu}

jobs:
  tests:
    name: make ${{ matrix.target }}
    runs-on: ubuntu-latest
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        target: [ci-strategies, ci-recipes lint, ci-library]  # together, `make ci`
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with: {python-version: "3.15"}
      - run: make setup
      - run: make ${{ matrix.target }}

  wheel:
    name: Wheel and sdist in a clean environment
    runs-on: ubuntu-latest
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with: {python-version: "3.15"}
      - run: make wheel

  docs:
    name: Site, code blocks and examples
    runs-on: ubuntu-latest
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v4
        with: {fetch-depth: 2}  # a pull request is checked out as a merge, whose first parent is its base
      - uses: actions/setup-python@v5
        with: {python-version: "3.15"}
      - run: make docs
      - name: Run the manual's code and the examples, if a pull request changes them or the public names
        if: github.event_name == 'pull_request'
        run: |
          git diff --quiet HEAD^ HEAD -- '*.md' ':!CHANGELOG.md' ':!recipes/results/*/*' examples \
            tests/docs tests/examples tests/compat/public_names.txt && exit
          make docs-test examples
      - run: make docs-test examples
        if: github.event_name == 'push'  # the weekly run has them in test-long-manual
      - uses: actions/upload-artifact@v4
        with: {name: site, path: site}
      - uses: actions/upload-pages-artifact@v3
        if: github.ref_type == 'tag'
        with: {path: site}

  publish:
    name: Publish a release's site
    if: github.ref_type == 'tag'
    needs: docs
    runs-on: ubuntu-latest
    timeout-minutes: 15
    permissions: {pages: write, id-token: write}
    environment: {name: github-pages, url: "${{ steps.deploy.outputs.page_url }}"}
    steps:
      - id: deploy
        uses: actions/deploy-pages@v4

  weekly:
    name: make ${{ matrix.target }}
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-latest
    timeout-minutes: 300
    strategy:
      fail-fast: false
      matrix:
        target:
          [ci-strategies, ci-recipes, ci-library, test-long-manual, test-long-recipes, test-long-library,
           coverage, mutations, loops, faults-fixed, faults-elastic, goodput, oracle, combinations]
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with: {python-version: "3.15"}
      - run: make setup
      # Root may create the network namespaces without which goodput and the tests of slow links are skipped.
      - run: sudo .venv/bin/python -c "from benchmarks.hosts.network import check; check()"
      - run: sudo --preserve-env make ${{ matrix.target }} SEED=${{ github.run_number }} SHUFFLE=1 DRAWS=2000

  oldest:
    name: Oldest versions that pyproject.toml allows
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-latest
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with: {python-version: "3.15"}
      - run: make oldest

  upstream:
    name: make ${{ matrix.target }}
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-latest
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        target: [lightning-dev, torch-nightly, hydra-next, ray]
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with: {python-version: "3.15"}
      - name: Allow the user namespaces that Ray's test needs
        if: matrix.target == 'ray'
        run: |
          sudo sysctl --write kernel.apparmor_restrict_unprivileged_userns=0
          unshare --map-root-user --net true  # fail here, since the test would be skipped
      - run: make ${{ matrix.target }}

  other-systems:  # the Makefile and the tests' helpers need Linux
    name: Commands and two processes on ${{ matrix.system }}
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ${{ matrix.system }}
    timeout-minutes: 20
    strategy:
      fail-fast: false
      matrix:
        system: [macos-latest, windows-latest]
    defaults: {run: {shell: bash}}
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with: {python-version: "3.15"}
      - run: pip install ".[recipes]" "jsonargparse[signatures]<5"
      - run: for name in train evaluate report reproduce tune plan check compare; do "slowmo-$name" --help; done
      - run: python examples/cli.py fit --config examples/cli.yaml
      - run: python examples/cli.py fit --config examples/cli.yaml --trainer.strategy=quantized
      - run: slowmo-train experiment=digits/slowmo trainer.devices=2 trainer.max_epochs=1 callbacks=checkpoint
        if: runner.os == 'macOS'

  slurm:
    name: Tables and sweeps under SLURM
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-latest
    timeout-minutes: 60
    container: {image: "python:3.15-bookworm", options: --init}  # Debian 12 has SLURM 22.05
    steps:
      - uses: actions/checkout@v4
      - run: apt-get update && apt-get install --yes slurmctld slurmd slurm-client munge
      - run: make slurm
