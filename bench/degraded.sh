#!/usr/bin/env bash
# Measures p99.9 of writes at a fixed rate on three nodes while node 3, which leads nothing, is healthy, runs for a tenth
# of the time, or is dead. The three states take turns.
# Usage: bench/degraded.sh [WRITES_PER_SECOND [ROUNDS]]
# Needs: the build in docs/performance.md; jq
# BIN chooses another build.
# shellcheck source=bench/common.sh
source "$(dirname "${BASH_SOURCE[0]}")/common.sh"
rate=${1:-12000} rounds=${2:-5}
positive "$rounds"
need "$bin/coracle" "$bin/coracle-bench" jq
scratch

start() { serve 27100 3 "$@" && pids[$1]=$!; }
measure() { # state
  checked_load --addr 127.0.0.1:27110 --rate "$rate" --warmup 1 --seconds 3 |
    jq -r --arg state "$1" '"\($state) \(.latency.p999_us | round / 1000) ms"' >>"$dir/runs"
  running "${pids[@]}"
}

start 1
start 2
for _ in $(seq "$rounds"); do
  start 3 --priority -8
  sleep 4 # it catches up
  running "${pids[@]}"
  measure healthy
  while kill -STOP "${pids[3]}"; do sleep 0.09; kill -CONT "${pids[3]}"; sleep 0.01; done &
  pids[0]=$!
  measure slow
  { kill -9 "${pids[0]}" "${pids[3]}"; wait "${pids[0]}" "${pids[3]}" || true; } 2>/dev/null
  unset 'pids[0]' 'pids[3]'
  sleep 2 # an election, in case it has come to lead a shard
  measure dead
done
for state in healthy slow dead; do grep $state "$dir/runs" | median -k2; done
