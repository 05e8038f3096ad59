#!/usr/bin/env bash
# Loads Coracle and a Redis that syncs every write in turn, and prints medians. One node is compared with one Redis, and
# three nodes with a Redis that has two replicas and waits for one of them (`WAITAOF 1 1`, from Redis 7.2 on).
# Usage: bench/compare.sh [ROUNDS [SECONDS per run [picture.svg]]]
# Needs: the build in docs/performance.md; jq; redis-server, or another one in REDIS_SERVER
# BIN chooses another build, and READS, CLIENTS and PIPELINES other rows, as in READS=0 CLIENTS="64 512" PIPELINES=16.
# shellcheck source=bench/common.sh
source "$(dirname "${BASH_SOURCE[0]}")/common.sh"
rounds=${1:-5} seconds=${2:-2} picture=${3:-}
redis=${REDIS_SERVER:-redis-server}
positive "$rounds"
need "$bin/coracle" "$bin/coracle-bench" "$redis" jq
version=$("$redis" --version | sed 's/.* v=\([0-9.]*\).*/\1/')
scratch
declare -A pids=() address=([one]=27010 [three]=27110 [redis]=27099 [redis3]=27091)

serve 27000 1 1 --shards 16
pids[one]=$!
for id in 1 2 3; do
  serve 27100 3 $id --shards 16
  pids[three]+=" $!"
done
start_redis() { # system, port, then arguments
  mkdir "$dir/redis-$2"
  "$redis" --bind 127.0.0.1 --port "$2" --dir "$dir/redis-$2" --save '' --appendonly yes --appendfsync always "${@:3}" >"$dir/redis-$2.log" 2>&1 &
  pids[$1]+=" $!"
}
start_redis redis 27099
all=(one three redis)
if [ "$(printf '7.2\n%s\n' "$version" | sort -V | head -1)" = 7.2 ]; then
  start_redis redis3 27091
  for port in 27092 27093; do start_redis redis3 $port --replicaof 127.0.0.1 27091; done
  all+=(redis3)
else
  echo "Redis $version has no WAITAOF: nothing is compared with a Redis that has two replicas"
fi

load() { # system, then arguments of the tool
  local more=()
  [[ $1 != redis* ]] || more=(--single)
  [ "$1" != redis3 ] || more+=(--waitaof 1)
  checked_load --value-bytes 128 --addr "127.0.0.1:${address[$1]}" "${more[@]}" "${@:2}"
}
cpu_ticks() { # system
  local pid ticks=0
  for pid in ${pids[$1]}; do ticks=$((ticks + $(awk '{ print $14 + $15 }' "/proc/$pid/stat"))); done
  echo $ticks
}

for who in "${all[@]}"; do
  for attempt in $(seq 200); do # until they listen, every shard has a leader, and replicas follow
    # shellcheck disable=SC2086 # a list of processes
    (running ${pids[$who]}) || { tail "$dir"/*.log >&2; exit 1; }
    if (load "$who" --clients 8 --requests 20000) >/dev/null 2>&1; then break; fi
    [ "$attempt" -lt 200 ] || { tail "$dir"/*.log >&2; fail "$who does not serve"; }
    sleep 0.1
  done
done
sleep 5 # the first segments of the logs are being filled
checked '.errors == {}' "$bin/coracle-bench" embedded --in-flight 1 --seconds 1 --no-floor --dir "$dir" |
  jq -r '"raw durable write and round trip: \(.raw.commit_bound_us | round) us"'

echo "Redis $version. Requests/s (p50, p99, processor time of the server per request); one node to one Redis, three to two replicas or one"
for reads in ${READS:-0 50 100}; do
  for clients in ${CLIENTS:-1 64 512}; do
    for pipeline in ${PIPELINES:-1 16}; do
      for _ in $(seq "$rounds"); do
        for who in "${all[@]}"; do
          [ "$who $reads" != "redis3 100" ] || continue # reads wait for no disk
          time=$seconds
          [ "$who $clients" != "redis3 1" ] || time=3 # replicas may report only once a second
          before=$(cpu_ticks "$who")
          result=$(load "$who" --seconds "$time" --read-percent $reads --clients $clients --pipeline $pipeline)
          # shellcheck disable=SC2086 # a list of processes
          running ${pids[$who]}
          after=$(cpu_ticks "$who")
          jq -r --arg who "$who" --argjson ticks $((after - before)) '
            def time: if . < 1000 then "\(. * 10 | round / 10) us" else "\(. / 10 | round / 100) ms" end;
            [$who, (.per_second | round), (.service.p50_us, .service.p99_us, $ticks * 10000 / .ok | time)] | @tsv
          ' <<<"$result" >>"$dir/runs.txt"
        done
      done
      for who in redis redis3 one three; do
        { grep "^$who	" "$dir/runs.txt" || true; } | median -k2
      done | awk -F'\t' -v reads=$reads -v clients=$clients -v pipeline=$pipeline -v rows="$dir/rows.tsv" '
        BEGIN { printf "%3d %% reads, %3d clients, pipeline %2d", reads, clients, pipeline }
        { rate[$1] = $2; printf " | %s %d (%s, %s, %s)", $1, $2, $3, $4, $5 }
        $1 == "one" { ratio[$1] = $2 / rate["redis"]; printf " %.2f", ratio[$1] }
        $1 == "three" { ratio[$1] = $2 / (rate["redis3"] ? rate["redis3"] : rate["redis"]); printf " %.2f", ratio[$1] }
        END { print ""; print reads "\t" clients "\t" pipeline "\t" ratio["one"] "\t" ratio["three"] >>rows }'
      rm "$dir/runs.txt"
    done
  done
done
[ -z "$picture" ] || awk -v version="$version" -f bench/chart.awk "$dir/rows.tsv" >"$picture"
