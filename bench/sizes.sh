#!/usr/bin/env bash
# Measures how BGSAVE, a restart and memory grow with the number of shards and of keys, on one node with one core.
# Usage: bench/sizes.sh [SHARDS:KEYS ...]
# Needs: the build in docs/performance.md; redis-cli
# BIN chooses another build.
# shellcheck source=bench/common.sh
source "$(dirname "${BASH_SOURCE[0]}")/common.sh"
need "$bin/coracle" redis-cli
[ $# -gt 0 ] || set -- 1000:100000 10000:1000000 16:500000 16:5000000
scratch
port=27010

ask() { redis-cli -p $port "$@" | tr -d '\r'; }
await() { # a line of the reply, then the command
  local end=$((SECONDS + 600))
  until grep -qx "$1" <(ask "${@:2}" 2>/dev/null); do # the server may not listen yet
    running "$pid"
    [ $SECONDS -lt $end ] || fail "the reply to ${*:2} never had the line $1"
    sleep 0.1
  done
  running "$pid"
}
start() { # until it serves so many keys
  serve 27000 1 1 --shards "$shards"
  pid=$!
  await cluster_state:ok cluster info
  await "$1" dbsize
}
stop() { running "$pid"; kill -9 "$pid"; wait "$pid" 2>/dev/null || true; }
save() {
  local reply
  reply=$(ask bgsave)
  [[ $reply == Background* ]] || fail "BGSAVE failed: $reply"
  await '[1-9][0-9]*' lastsave
  await rdb_bgsave_in_progress:0 info persistence
}
timed() { # name, then the command
  local began=${EPOCHREALTIME/[.,]/}
  "${@:2}"
  printf ', %s %d ms' "$1" $(((${EPOCHREALTIME/[.,]/} - began) / 1000))
}

for size in "$@"; do
  shards=${size%:*} keys=${size#*:}
  positive "$shards" "$keys"
  start 0
  seq "$keys" | sed 's/.*/SET key:& 0123456789abcdef/' | ask --pipe >"$dir/fill" ||
    fail "writing the keys failed: $(tail -n 3 "$dir/fill")"
  printf '%d shards, %d keys' "$shards" "$keys"
  stop
  timed 'restart from the log' start "$keys"
  timed BGSAVE save
  stop
  timed 'restart from snapshots' start "$keys"
  awk '/VmRSS/ { printf ", %d MiB resident\n", $2 / 1024 }' "/proc/$pid/status"
  stop_servers
done
