#!/usr/bin/env bash
# Runs the suite's commits and shards, beside openraft if bench/peers/openraft is built.
# Usage: bench/throughput.sh [ROUNDS] [SECONDS]
# shellcheck source=bench/common.sh
source "$(dirname "${BASH_SOURCE[0]}")/common.sh"
peer=$(command -v "${OPENRAFT:-bench/peers/openraft/target/release/openraft-peer}" || true)
"${BENCH:-$bin/coracle-bench}" suite --only commits,shards --markdown --rounds "${1:-5}" --seconds "${2:-5}" \
  --warmup "${WARMUP:-6}" --dir "${DIR:-.}" ${peer:+--openraft "$peer"}
