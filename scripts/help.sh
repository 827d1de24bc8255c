#!/usr/bin/env bash
# Prints what `make` can do here, and where it puts things.
set -euo pipefail
cat <<TEXT
Evershard: a parameter server for distributed ML training that does not lose anything.

  make demo     train a recommender with DDP on a 3-node cluster while leaders and a rank are killed, and prove that nothing was lost
  make test     failover, a restore, a chaos check and training on real servers, and the core unit tests

  make test-all   the gate for every change: make test, lint, and all other tests but the long ones
  make test-long  the matrices and long histories: before a release, and after a change to their subject
  make setup    install the tools, and let plain cargo commands link the cached RocksDB
  make build    release binaries in bin/, the Python wheel installed in .venv
  make dist     the wheel, the sdist and a tarball of the binaries in dist/
  make docs     the manual as a searchable site in site/ (ARGS=serve to read it in a browser)
  make reference       renew the generated pages of docs/reference/
  make test-install    check each way to install (ONLY=wheel, sdist, pip, client or cargo for one)
  make test-upgrade    the previous release: the same programs, a rolling upgrade from it, and its client
  make test-versions   the core on the oldest and the newest Python and PyTorch (ONLY=oldest or newest; needs micromamba)
  make test-buckets    checkpoint and restore against local SeaweedFS (S3) and Azurite servers (needs micromamba)
  make test-gpu        the accelerator tests and the training benchmark on a real GPU (DEVICE=cuda)
  make test-frameworks RecBole, PyG, DeepCTR, Lightning, transformers and accelerate against plain PyTorch
  make test-launchers  jobs under a real Slurm and Ray, in private network namespaces (needs root)
  make test-monitoring the alert rules and Grafana queries against a real Prometheus
  make test-deploy     what the Helm charts render, the systemd unit, the server image and the Compose file (needs root)
  make test-kubernetes the Helm charts and their manual on a real Kubernetes without a route out (needs root, cgroup v1)
  make drill    a job on Docker containers recovers from each fault with no operator (needs root; ARGS=--help)
  make one IN=src/shard ONLY=duplicates    build one test binary, and run the tests whose names contain ONLY
  make one IN=python/tests/test_table.py   the same for a file of Python tests
  make quick    the tests that need no cluster
  make lint     rustfmt, clippy, ruff and mypy; warnings are errors
  make bench    the benchmarks from bench-peers to bench-sharing; each alone takes options (ARGS=--help)
  make bench-peers     Evershard and the installed peers in turns (40 minutes)
  make bench-growth    rate, CPU and memory by batch size, dim, tables per step and table size
  make bench-storage   restart time by table size, space after removing rows, snapshot transfer
  make bench-failover  the longest step of a worker when a leader is killed (ARGS=calls: checkpoints and other calls)
  make bench-restart   the time from a rank's fault or a host's loss to the next step
  make bench-scale     hundreds of shards and workers, killed and silent leaders, checkpoint pauses, BSP memory, TLS
  make bench-scale ARGS="size --job ranks=64 nodes=8"    a job's computed step time, bottleneck, memory and disk (ARGS=--help)
  make bench-elastic   a worker's longest wait in a leader transfer, move and split; its rate during a rebuild
  make bench-training  step time and worker CPU of a 26-table PyTorch model, beside FBGEMM's fused kernel
  make bench-mirror    what mirroring 0, 16 and 120 MiB more of local state adds to that step
  make bench-values    what a large dict that changes, and 4 GiB of data that does not, add to a run
  make bench-frozen    what 1 GiB of frozen layers adds to the CPU time and memory of a run
  make bench-top-k     top-k search beside NumPy, and the push rate meanwhile
  make bench-sharing   a light job's step rate while another namespace saturates the cluster
  make bench-network   plain and BSP steps at 0 to 20 ms of round-trip time, as round trips per step (needs root)
  make bench-stream    es.Stream's events per second beside a bare Kafka consumer's
  make bench-follow    bytes and restore time of 200 small checkpoints; the time until a following cluster shows a push
  make bench-accuracy  the demo's test AUC with compressed gradients, 16-bit rows and bf16 sums
  make bench-wide      the CPU time of each public feature over its alternative's, at two sizes (6 minutes)
  make bench-page      measures and writes the manual's performance page and the README's figures (30 minutes, after a build; needs root)
  make bench-compare   the README's step times on this tree over the last release's, in turns (10 minutes, after two builds)
  make bench-models    the same for four whole models, beside a sleep or on GPUs (ARGS=--help)
  make bench-device-counts  the bytes, waits, operator calls and CPU time of a step on a simulated GPU
  make bench-large     a 15 GiB table in 2 GiB of memory, moves and splits of large shards (hours, and 50 GiB of disk)
  make bench-torch-modules, bench-steps, bench-slack, bench-commits, bench-increments, bench-diff, bench-checkpoint-cost, bench-text-import    ARGS=--help describes each
  make chaos    every row of the fault matrix at full length (ROW=7 for one): kills, partitions, power cuts, disks, clocks, damage
  make explore  generated histories of every operation and fault for MINUTES=45 minutes, checked against a model (ARGS=--help)
  make simulate HISTORIES=10000 small histories of the same kind in simulated time, where each repeats exactly (ARGS=--help)
  make soak     the demo's model trained under every fault for HOURS=8 hours, with curves of what the servers take (docs/operations/chaos-testing.md)
                with STEPS=300000: tiny steps, checkpoints and worker restarts; fails on growth (docs/internals/testing.md)
  make seeds    the simulations with SEEDS=20000 seeds that no test run has seen
  make fuzz     every decoder against damaged bytes for MINUTES=10 minutes (ONLY=name for some of them)
  make mutants  known bugs, switched on one at a time: each must make a test fail (ONLY=name for one of them)
  make clean    remove bin/, dist/, site/, .venv and what the demo left
  make clean-cache  also remove the build cache (RocksDB is then built again: 5-8 minutes on 2 cores)

Each installs what it misses (Debian, Ubuntu and the like; others are told what to install).
The first run compiles all dependencies; docs/install.md has measured times.
Builds go to \${EVERSHARD_CACHE:-~/.cache/evershard}, shared by every checkout on this machine.

After 'make build':
  bin/evershard dev --nodes 3 --shards 8 --dir /tmp/es    a whole cluster on this machine
  bin/evershardctl status                                 what it looks like
  .venv/bin/python examples/quickstart.py                 a cluster of its own, from Python, with a kill -9 in the middle
TEXT
