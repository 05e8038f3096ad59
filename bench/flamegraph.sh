#!/usr/bin/env bash
# Draws a flame graph of all threads of Coracle on this machine while a command runs, with the frames of the kernel.
# Usage: bench/flamegraph.sh OUT.svg COMMAND...
# Needs: perf, with the right to record all processors; cargo install inferno
set -euo pipefail
samples=$(mktemp)
trap 'rm -f "$samples" "$samples.old"' EXIT
perf record --quiet --all-cpus --freq 997 -g --kernel-callchains --output "$samples" -- "${@:2}"
# Without frame pointers, a sample outside of the kernel has its own function only.
# --no-inline takes names from the symbol table: those in the line tables lack their module.
{
  perf script -i "$samples" --no-inline | inferno-collapse-perf | sed 's/;/;kernel;/'
  perf script -i "$samples" --no-inline --hide-call-graph -F comm,period,ip,sym |
    awk '$3 !~ /^ffff/ { thread = $1; period = $2; $1 = $2 = $3 = ""; gsub(/^ +|;/, ""); print thread ";user;" $0, period }'
} | grep -E '^(coracle|store|iou-|load|bench|wal)' | sed -E 's/^([a-z-]*[a-z])[-0-9]*;/\1;/' |
  inferno-flamegraph --minwidth 0.6 --deterministic --title "${*:3}" >"$1"
