#!/usr/bin/env bash
# Measures how BGSAVE, a restart and memory grow with the number of shards and of keys, on one node with one core.
# Usage: bench/sizes.sh [SHARDS:KEYS ...]
# Needs: cargo build --release; redis-cli
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
[ $# -gt 0 ] || set -- 1000:100000 10000:1000000 16:500000 16:5000000
dir=$(mktemp -d) port=27001 pid=
trap '[ -z "$pid" ] || stop; rm -rf "$dir"' EXIT

ask() { redis-cli -p $port "$@" 2>/dev/null | tr -d '\r'; }
await() { # a line of the reply, then the command
  local end=$((SECONDS + 600))
  until grep -qx "$1" <(ask "${@:2}"); do
    { kill -0 "$pid" && [ $SECONDS -lt $end ]; } || { tail "$dir/log" >&2; exit 1; }
    sleep 0.1
  done
}
start() { # until it serves so many keys
  target/release/coracle serve --id 1 --data-dir "$dir/data" --shards "$shards" --no-admin \
    --client 127.0.0.1:$port --peer 127.0.0.1:$((port + 1000)) 2>"$dir/log" &
  pid=$!
  await cluster_state:ok cluster info
  await "$1" dbsize
}
stop() { kill -9 "$pid"; wait "$pid" 2>/dev/null || true; pid=; }
save() { ask bgsave >/dev/null; await '[1-9][0-9]*' lastsave; await rdb_bgsave_in_progress:0 info persistence; }
timed() { # name, then the command
  local began=${EPOCHREALTIME/[.,]/}
  "${@:2}"
  printf ', %s %d ms' "$1" $(((${EPOCHREALTIME/[.,]/} - began) / 1000))
}

for size in "$@"; do
  shards=${size%:*} keys=${size#*:}
  start 0
  seq "$keys" | sed 's/.*/SET key:& 0123456789abcdef/' | ask --pipe >/dev/null
  printf '%d shards, %d keys' "$shards" "$keys"
  stop
  timed 'restart from the log' start "$keys"
  timed BGSAVE save
  stop
  timed 'restart from snapshots' start "$keys"
  awk '/VmRSS/ { printf ", %d MiB resident\n", $2 / 1024 }' "/proc/$pid/status"
  stop
  rm -rf "$dir/data"
done
