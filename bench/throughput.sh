#!/usr/bin/env bash
# Measures embedded throughput in turn with the floor and, if it is built, openraft. Prints a Markdown table of medians.
# Usage: bench/throughput.sh [RUNS] [SECONDS]
# Needs: cargo build --release; jq; optionally the build in bench/peers/openraft
# DIR chooses the disk, BIN another build, and BENCH and OPENRAFT other programs.
# shellcheck source=bench/common.sh
source "$(dirname "${BASH_SOURCE[0]}")/common.sh"
runs=${1:-5} seconds=${2:-5}
bench=${BENCH:-$bin/coracle-bench}
openraft=${OPENRAFT:-bench/peers/openraft/target/release/openraft-peer}

# A new log is slower until it can reuse its files. The floor and openraft start with filled files.
warmup=${WARMUP:-6}

# Commands per batch, by the size of a command.
batch_16=${BATCH_16:-2048}
batch_256=${BATCH_256:-2048}
batch_4096=${BATCH_4096:-512}

# The load, shards, bytes per command, commands in flight, and commands per batch.
rows=(
  "typed 1 16 4096"
  "batches 1 16 4096 $batch_16"
  "batches 1 256 4096 $batch_256"
  "batches 1 4096 1024 $batch_4096"
  "single 1 16 4096"
  "single 100 256 1000"
  "single 1000 256 4096"
  "producer 1 16 4096"
  "producer 1 256 4096"
  "producer 1 4096 1024"
)

positive "$runs" "$seconds"
need "$bench" jq
[ -x "$openraft" ] || echo "leaving out openraft, because $openraft is not built" >&2
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT

measure() { # the file that collects the results, a jq condition for a valid result, then the command
  checked ".committed > 0 and $2" "${@:3}" --warmup "$warmup" --seconds "$seconds" --dir "${DIR:-.}" >>"$dir/$1"
}

for run in $(seq "$runs"); do
  for row in "${!rows[@]}"; do
    read -r load shards bytes in_flight batch <<<"${rows[row]}"
    echo "run $run of $runs: ${rows[row]}" >&2
    options=(--shards "$shards" --value-bytes "$bytes" --in-flight "$in_flight" ${batch:+--batch "$batch"})
    [ "$load" != producer ] || options+=(--via client)
    [ "$load" != typed ] || options+=(--via typed)
    measure "coracle-$row" '.errors == {} and .floor != null' "$bench" embedded "${options[@]}"
    touch "$dir/openraft-$row"
    if [ -x "$openraft" ] && [ "$load" != producer ] && [ "$load" != typed ]; then
      measure "openraft-$row" true "$openraft" "${options[@]}"
    fi
  done
done

echo '| load | shards | bytes | in flight | commits/s | processor time | floor | processor time | share of the floor | openraft | processor time | multiple of openraft |'
echo '|---|---|---|---|---|---|---|---|---|---|---|---|'
for row in "${!rows[@]}"; do
  read -r load shards bytes in_flight batch <<<"${rows[row]}"
  jq -nr --arg head "$load${batch:+ of $batch} | $shards | $bytes | $in_flight" \
    --slurpfile ours "$dir/coracle-$row" --slurpfile theirs "$dir/openraft-$row" '
    def median: sort | (.[(length - 1) / 2 | floor] + .[length / 2 | floor]) / 2;
    def rounded($scale): . * $scale | round / $scale;
    def rate: map(.commits_per_second) | median;
    def cells: (rate | if . >= 1e6 then "\(. / 1e6 | rounded(100))M" else "\(. / 1e3 | rounded(10))k" end),
      "\(map(.cpu_us_per_commit) | median | rounded(1000)) us";
    [$head, ($ours | cells), ($ours | map(.floor) | cells), ($ours | map(.floor.share) | median | rounded(100)),
      if $theirs == [] then "-", "-", "-" else ($theirs | cells), (($ours | rate) / ($theirs | rate) | rounded(10)) end]
    | "| \(map(tostring) | join(" | ")) |"'
done
