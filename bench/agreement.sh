#!/usr/bin/env bash
# Loads one Redis with `coracle-bench load`, redis-benchmark and memtier_benchmark in turn, to check that they agree.
# Prints a Markdown table of medians, each with the range of its runs. Redis and the tool get one processor each.
# Usage: bench/agreement.sh [RUNS] [REQUESTS per run, without pipelining]
# Needs: the build in docs/performance.md; jq; taskset; two processors; redis-server and redis-benchmark 7 or newer;
# optionally memtier_benchmark
# BIN chooses another build, and PORT another port. With DURABLE=1, eight clients write to a Redis that syncs every write.
# shellcheck source=bench/common.sh
source "$(dirname "${BASH_SOURCE[0]}")/common.sh"
runs=${1:-5} requests=${2:-160000} port=${PORT:-27098}
keys=10000 bytes=128 clients=64
rows=("SET 1" "GET 1" "SET 16" "GET 16") settings=()
[ "${DURABLE:-0}" = 0 ] || rows=("SET 1") clients=8 settings=(--appendonly yes --appendfsync always)

positive "$runs" "$requests" "$port"
need "$bin/coracle-bench" jq taskset redis-server redis-benchmark
tools=(coracle-bench redis-benchmark)
if command -v memtier_benchmark >/dev/null; then
  tools+=(memtier_benchmark)
else
  echo "leaving out memtier_benchmark, because it is not installed" >&2
fi
scratch
taskset -c 0 redis-server --bind 127.0.0.1 --port "$port" --dir "$dir" --save '' "${settings[@]}" >"$dir/redis.log" &
await_line 'Ready to accept' "$dir/redis.log"

# Runs a tool, and keeps the user and system time of its whole process in $dir/time.
timed() {
  local TIMEFORMAT='[%U, %S]' LC_ALL=C
  { time taskset -c 1 "$@" 2>&3; } 3>&2 2>"$dir/time"
}

# Each of these takes a command, a pipeline depth and a number of requests, and prints the rate and p99 in milliseconds.
run_coracle-bench() {
  local reads=0
  [ "$1" = SET ] || reads=100
  checked '.ok > 0 and .errors == {} and .misses == 0' timed "$bin/coracle-bench" load --single --addr "127.0.0.1:$port" \
    --clients $clients --keys $keys --value-bytes $bytes --read-percent $reads --pipeline "$2" --requests "$3" |
    jq -c '[.per_second, .service.p99_us / 1000]'
}
run_redis-benchmark() {
  timed redis-benchmark -p "$port" -c $clients -r $keys -d $bytes -t "$1" -P "$2" -n "$3" --csv |
    tail -1 | jq -Rc '"[\(.)]" | fromjson | [.[1], .[6]] | map(tonumber)'
}
run_memtier_benchmark() {
  local ratio=1:0
  [ "$1" = SET ] || ratio=0:1
  timed memtier_benchmark -s 127.0.0.1 -p "$port" -t 1 -c $clients --key-minimum 1 --key-maximum $keys -d $bytes \
    --distinct-client-seed --ratio $ratio --pipeline "$2" -n $(($3 / clients)) --json-out-file "$dir/memtier.json" \
    >"$dir/memtier.log" 2>&1 || fail "$(cat "$dir/memtier.log")"
  jq -c '."ALL STATS".Totals | [."Ops/sec", ."Percentile Latencies"."p99.00"]' "$dir/memtier.json"
}

# The tools use different keys. This writes all of them.
for tool in "${tools[@]}"; do "run_$tool" SET 16 $((keys * 20)) >/dev/null; done

for run in $(seq "$runs"); do
  for row in "${rows[@]}"; do
    read -r command pipeline <<<"$row"
    echo "run $run of $runs: $row" >&2
    count=$((pipeline > 1 ? requests * 5 : requests))
    for tool in "${tools[@]}"; do
      figures=$("run_$tool" "$command" "$pipeline" $count)
      jq -c "$figures + [add * 1e6 / $count]" "$dir/time" >>"$dir/$tool $row"
    done
  done
done

echo '| command, pipeline | tool | thousand requests/s | p99, ms | CPU time per request, us |'
echo '|---|---|---|---|---|'
for row in "${rows[@]}"; do
  for tool in "${tools[@]}"; do
    jq -sr --arg head "${row/ /, } | $tool" '
      def median: (.[(length - 1) / 2 | floor] + .[length / 2 | floor]) / 2;
      def cell($scale): sort | [median, first, last] | map(. * $scale | round / $scale) | "\(.[0]) (\(.[1]) to \(.[2]))";
      "| \($head) | \(map(.[0] / 1000) | cell(1)) | \(map(.[1]) | cell(100)) | \(map(.[2]) | cell(100)) |"' \
      "$dir/$tool $row"
  done
done
