#!/usr/bin/env bash
# Appends and consumes messages of 256 bytes on three durable copies with Coracle, Redis Streams and NATS JetStream in
# turn. Prints Markdown tables of the median rates, and of Coracle's rate relative to the best one of each peer.
# Usage: bench/streams.sh [SECONDS] [ROUNDS] [RUN...]
# Needs: the build in docs/performance.md; the build in bench/peers/streams; jq; redis-server 7.2 or newer; nats-server 2.10 or
# newer, and 2.14 or newer for all of its default runs
# A RUN is coracle:STREAMS:IN_FLIGHT, or redis or nats followed by :STREAMS:IN_FLIGHT:BATCH:MODE. See
# bench/peers/streams/README.md. DIR chooses the disk, BIN another build, and PEER another load generator.
# shellcheck source=bench/common.sh
source "$(dirname "${BASH_SOURCE[0]}")/common.sh"
seconds=${1:-10} rounds=${2:-3} runs=("${@:3}")
[ ${#runs[@]} -gt 0 ] || runs=(
  coracle:4:16384
  redis:1:16384:8192:plain redis:4:16384:2048:plain redis:4:16384:2048:atomic redis:16:16384:512:atomic
  nats:1:16384:256:plain nats:4:16384:256:plain nats:4:16384:1000:atomic nats:4:16384:1000:fast
)
peer=${PEER:-bench/peers/streams/target/release/streams-peer}

need_version() { # a server, its oldest suitable version
  local found
  need "$1"
  found=$("$1" --version | grep -oP '\bv=?\K[0-9]+(\.[0-9]+)+')
  printf '%s\n' "$2" "$found" | sort -CV || fail "$(command -v "$1") has version $found, but $2 or newer is needed"
  versions[$1]=$found
}

positive "$seconds" "$rounds"
need jq
declare -A versions=()
for run in "${runs[@]}"; do
  [[ $run =~ ^(coracle(:[1-9][0-9]*){2}|(redis|nats)(:[1-9][0-9]*){3}:(plain|atomic)|nats(:[1-9][0-9]*){3}:fast)$ ]] ||
    fail "\"$run\" is not a run: see \"Usage\" in this script"
  case $run in
    coracle:*) need "$bin/coracle-bench" ;;
    redis:*) need "$peer" && need_version redis-server 7.2 ;;
    nats:*:plain) need "$peer" && need_version nats-server 2.10 ;;
    nats:*:atomic) need "$peer" && need_version nats-server 2.12 ;;
    nats:*:fast) need "$peer" && need_version nats-server 2.14 ;;
  esac
done

scratch "${DIR:-.}"

coracle() { # streams, messages in flight
  checked '.phases[0].figures.verified > 0' "$bin/coracle-bench" scenario follow --phases stream --shards "$1" --in-flight "$2" \
    --seconds "$seconds" --dir "$dir/data" | jq '.phases[0].figures'
}

load() { # the system, then the other arguments of the load generator
  "$peer" "$1" "$seconds" "${@:2}" || { tail -n 5 "$dir"/data/*.log >&2; fail "the run $run failed"; }
  running "${servers[@]}"
}

redis() { # streams, messages in flight, batch, mode
  local ports id role=() servers=()
  read -ra ports < <("$peer" free-ports 3)
  for id in 0 1 2; do
    mkdir "$dir/data/$id"
    # No snapshots or rewrites run during the load, and a replica that lags is not disconnected.
    redis-server --bind 127.0.0.1 --port "${ports[id]}" --dir "$dir/data/$id" --appendonly yes --appendfsync always \
      --save '' --auto-aof-rewrite-percentage 0 --client-output-buffer-limit replica 0 0 0 \
      --repl-diskless-sync-delay 0 --stream-node-max-bytes 32768 "${role[@]}" >"$dir/data/$id.log" 2>&1 &
    servers+=($!)
    role=(--replicaof 127.0.0.1 "${ports[0]}")
    await_line 'Ready to accept' "$dir/data/$id.log"
  done
  load redis "$@" "${ports[0]}"
}

nats() { # streams, messages in flight, batch, mode
  local ports id servers=()
  read -ra ports < <("$peer" free-ports 6)
  for id in 0 1 2; do
    cat >"$dir/data/$id.conf" <<END
server_name: n$id
listen: "127.0.0.1:${ports[id]}"
jetstream { store_dir: "$dir/data/$id", sync_interval: always }
cluster {
  name: bench
  listen: "127.0.0.1:${ports[id + 3]}"
  routes: ["nats://127.0.0.1:${ports[3]}", "nats://127.0.0.1:${ports[4]}", "nats://127.0.0.1:${ports[5]}"]
}
END
    nats-server --config "$dir/data/$id.conf" >"$dir/data/$id.log" 2>&1 &
    servers+=($!)
    await_line 'Server is ready' "$dir/data/$id.log"
  done
  load nats "$@" "${ports[@]:0:3}"
}

for round in $(seq "$rounds"); do
  for run in "${runs[@]}"; do
    echo "round $round: $run" >&2
    mkdir "$dir/data"
    IFS=: read -ra words <<<"$run"
    case ${words[0]} in
      coracle) coracle "${words[@]:1}" ;;
      redis) redis "${words[@]:1}" ;;
      nats) nats "${words[@]:1}" ;;
    esac >"$dir/result.json"
    jq --arg run "$run" '. + {run: ($run | split(":"))}' "$dir/result.json" >>"$dir/results.json"
    stop_servers
    sync
  done
done

for server in "${!versions[@]}"; do echo "$server ${versions[$server]}"; done
jq -rs 'def row: "| \(map(. // "" | tostring) | join(" | ")) |";
  def median: sort | (.[(length - 1) / 2 | floor] + .[length / 2 | floor]) / 2;
  def hundredths: if . then . * 100 | round / 100 else null end;
  group_by(.run) | map({run: .[0].run, rates: map(.consumed_per_second), cores: (map(.generator_cores) | max)})
  | map(. + {rate: (.rates | median)})
  | (map(select(.run[0] == "coracle").rate) | max) as $coracle
  | "", "| system | streams | in flight | batch | mode | messages/s, median | each round | load generator, most cores |",
    "|---|---|---|---|---|---|---|---|",
    (.[] | [.run[range(5)], (.rate | round), (.rates | map(round | tostring) | join(", ")), (.cores | hundredths)] | row),
    "", "| best settings | messages/s | Coracle relative to it |", "|---|---|---|",
    (group_by(.run[0])[] | max_by(.rate)
      | [(.run | join(":")), (.rate | round), (if $coracle then $coracle / .rate | hundredths else null end)]
      | row)' "$dir/results.json"
