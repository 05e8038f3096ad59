#!/usr/bin/env bash
# Measures three nodes in plain text beside three with TLS on all ports and a user with restricted rights, in turn.
# Usage: bench/tls.sh [ROUNDS [SECONDS per run]]
# Needs: cargo build --release; jq; OpenSSL 3
# BIN chooses another build.
# shellcheck source=bench/common.sh
source "$(dirname "${BASH_SOURCE[0]}")/common.sh"
rounds=${1:-5} seconds=${2:-2}
positive "$rounds"
need "$bin/coracle" "$bin/coracle-bench" jq openssl
dir=$(mktemp -d) pids=()
trap 'kill "${pids[@]}" 2>/dev/null || true; wait; rm -rf "$dir"' EXIT
cd "$dir"

openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -noenc -keyout key -out cert -subj /CN=bench \
  -addext basicConstraints=CA:FALSE -addext subjectAltName=IP:127.0.0.1 2>openssl.log || fail "$(cat openssl.log)"
openssl rand -hex 16 >password
echo "user bench on >$(cat password) ~?* +@all -@dangerous" >users

cluster() { # port before those of its nodes, then arguments
  local id members=()
  for id in 1 2 3; do members+=(--member "$id=127.0.0.1:$(($1 + id)),127.0.0.1:$(($1 + id + 1000))"); done
  for id in 1 2 3; do
    "$bin/coracle" serve --id $id --data-dir "$1/$id" --no-admin --log error "${members[@]}" "${@:2}" &
    pids+=($!)
  done
}
load() {
  running "${pids[@]}"
  checked_load --warmup 0.5 --seconds "$seconds" --keys 10000 "$@" | jq .per_second
  running "${pids[@]}"
}
median() { sort -n "$1" | sed -n "$(((rounds + 1) / 2))p" && rm "$1"; }
row() {
  for _ in $(seq "$rounds"); do
    load --addr 127.0.0.1:27101 "$@" >>plain
    load --addr 127.0.0.1:27201 --tls-ca cert --user bench --password-file password "$@" >>tls
  done
  plain=$(median plain)
  tls=$(median tls)
  awk -v row="$*" -v plain="$plain" -v tls="$tls" \
    'BEGIN { printf "%-48s plain %7d/s  TLS %7d/s  %.2f\n", row, plain, tls, tls / plain }'
}

cluster 27100
cluster 27200 --tls-ca cert --tls-cert cert --tls-key key --acl-file users
sleep 5 # elections, and the first segments of the logs
row --clients 1
row --clients 64
row --clients 64 --pipeline 16
row --clients 64 --read-percent 100
row --clients 64 --read-percent 100 --pipeline 16
row --clients 64 --value-bytes 16384
