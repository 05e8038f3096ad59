#!/usr/bin/env bash
# Measures three nodes in plain text beside three with TLS on all ports and a user with restricted rights, in turn.
# Usage: bench/tls.sh [ROUNDS [SECONDS per run]]
# Needs: the build in docs/performance.md; jq; OpenSSL 3
# BIN chooses another build.
# shellcheck source=bench/common.sh
source "$(dirname "${BASH_SOURCE[0]}")/common.sh"
rounds=${1:-5} seconds=${2:-2}
positive "$rounds"
need "$bin/coracle" "$bin/coracle-bench" jq openssl
scratch
cd "$dir"

openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -noenc -keyout key -out cert -subj /CN=bench \
  -addext basicConstraints=CA:FALSE -addext subjectAltName=IP:127.0.0.1 2>openssl.log || fail "$(cat openssl.log)"
openssl rand -hex 16 >password
echo "user bench on >$(cat password) ~?* +@all -@dangerous" >users

cluster() { for id in 1 2 3; do serve "$1" 3 $id "${@:2}" && pids+=($!); done; }
load() {
  running "${pids[@]}"
  checked_load --warmup 0.5 --seconds "$seconds" --keys 10000 "$@" | jq .per_second
  running "${pids[@]}"
}
row() {
  for _ in $(seq "$rounds"); do
    load --addr 127.0.0.1:27110 "$@" >>plain
    load --addr 127.0.0.1:27210 --tls-ca cert --user bench --password-file password "$@" >>tls
  done
  awk -v row="$*" -v plain="$(median plain)" -v tls="$(median tls)" \
    'BEGIN { printf "%-48s plain %7d/s  TLS %7d/s  %.2f\n", row, plain, tls, tls / plain }'
  rm plain tls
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
