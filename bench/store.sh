#!/usr/bin/env bash
# Runs the YCSB workloads on the store and on other engines in turn, each process in its own memory cgroup. Prints
# Markdown tables of the operations per second, and of the store's behaviour under faults.
# Usage: bench/store.sh [RECORDS] [SECONDS] [ENGINE...]
# Needs: the build in docs/performance.md; the builds in bench/peers/engines; jq; etcd; ports 27101 to 27106; root
# DIR chooses the disk, BIN another build, and PEER and DB_BENCH other programs. CGROUP is the parent of the cgroups, and
# CGROUP_MIB their size. The JSON results are kept in the directory RESULTS, if it is set.
# WORKLOADS chooses some of a,b,c,d,e,f, and PLACEMENT=hash hashes the keys of the store.
# shellcheck source=bench/common.sh
source "$(dirname "${BASH_SOURCE[0]}")/common.sh"
records=${1:-15800000} seconds=${2:-10} engines=("${@:3}") # 4 GiB of keys and values
[ ${#engines[@]} -gt 0 ] || engines=(coracle coracle-tenth fjall rocksdb lsm-tree redb coracle-3 etcd-3)
peer=${PEER:-bench/peers/engines/target/release/engines-peer}
rocksdb_load=bench/peers/engines/target/rocksdb_load
workloads=${WORKLOADS:-a,b,c,d,e,f}
limit_mib=${CGROUP_MIB:-512}
# With cgroup v1, this shell's own cgroup.
parent=${CGROUP:-/sys/fs/cgroup$(sed -n 's|^[0-9]*:memory:|/memory|p' /proc/self/cgroup)}
# redb and etcd would need hours for the whole load, so they stop early and hold less data.
slow_load_seconds=60

positive "$records" "$seconds" "$limit_mib"
need jq
scratch "${DIR:-.}"
results=${RESULTS:-$dir}
clean() { stop_servers; rmdir "$parent/store-$$-"* 2>/dev/null || true; }
trap 'clean; rm -rf "$dir"' EXIT
mkdir -p "$results"

# Replaces the current shell, so call it in a subshell.
limited() { # a name for the cgroup, then the command
  local cgroup=$parent/store-$$-$1 file=memory.max
  mkdir -p "$cgroup"
  [ -e "$cgroup/$file" ] || file=memory.limit_in_bytes
  [ -e "$cgroup/$file" ] || fail "$parent has no memory controller: choose another with CGROUP"
  echo $((limit_mib << 20)) >"$cgroup/$file"
  echo "$BASHPID" >"$cgroup/cgroup.procs"
  exec "${@:2}"
}

coracle() { # nodes, phases
  checked 'has("error") | not' "$bin/coracle-bench" scenario store --placement "${PLACEMENT:-range}" --nodes "$1" --phases "$2" --records "$records" \
    --seconds "$seconds" --cgroup-mib "$limit_mib" --cgroup-parent "$parent" --dir "$dir/data" |
    jq '. + {workloads: .phases, disk_bytes: ([.phases[0].nodes[].store_bytes] | max)}'
}

# One thread loads the engine. As many threads as the store has shards then run the workloads.
embedded() { # the engine, then options for its load
  local run=(limited "$1" "$peer" "$1" --dir "$dir/data/$1" --seconds "$seconds") loaded threads=16
  ("${run[@]}" --records "$records" --workloads load "${@:2}") >"$dir/load.json"
  loaded=$(jq '.workloads[0].operations' "$dir/load.json")
  ("${run[@]}" --records "$loaded" --workloads "$workloads" --threads $threads --in-flight $((1024 / threads))) |
    jq --slurpfile load "$dir/load.json" '$load[0] + {workloads: ($load[0].workloads + .workloads)}'
}

db_bench_rate() {
  local keys=$(((records + 1023) / 1024 * 1024))
  # Its list of keys, 8 bytes each, does not count against the engine.
  (limit_mib=$((limit_mib + (8 * keys >> 20))) limited rocksdb "$DB_BENCH" --db="$dir/data/rocksdb" --benchmarks=filluniquerandom --num="$keys" --key_size=16 \
    --value_size=256 --compression_type=none --compression_ratio=1 --sync=1 --batch_size=1024 \
    --write_buffer_size=$((32 << 20)) --max_write_buffer_number=2 --cache_size=$((64 << 20)) \
    --cache_index_and_filter_blocks=1 --bloom_bits=10 --max_background_jobs=3) >"$dir/rocksdb.log" 2>&1 ||
    fail "db_bench failed: $(tail -n 3 "$dir/rocksdb.log")"
  ! grep -q 'Assertions are enabled' "$dir/rocksdb.log" || fail "$DB_BENCH is a debug build: choose another with DB_BENCH"
  grep -oP 'filluniquerandom .* \K[0-9]+(?= ops/sec)' "$dir/rocksdb.log"
}

rocksdb() {
  local rate
  rate=$(if [ -n "${DB_BENCH:-}" ]; then db_bench_rate; else limited rocksdb "$rocksdb_load" "$dir/data/rocksdb" "$records"; fi)
  jq -n --argjson keys "$records" --argjson rate "$rate" --argjson bytes "$(du -sB1 "$dir/data/rocksdb" | cut -f1)" \
    '{workloads: [{name: "load", operations: $keys, per_second: $rate}], disk_bytes: $bytes}'
}

etcd_cluster() {
  local url=http://127.0.0.1:2710 id servers=()
  for id in 1 2 3; do
    limited "etcd-$id" etcd --name "$id" --data-dir "$dir/data/etcd-$id" --quota-backend-bytes $((8 << 30)) \
      --listen-client-urls "$url$id" --advertise-client-urls "$url$id" --listen-peer-urls "$url$((id + 3))" \
      --initial-advertise-peer-urls "$url$((id + 3))" --initial-cluster "1=${url}4,2=${url}5,3=${url}6" \
      >"$dir/etcd-$id.log" 2>&1 &
    servers+=($!)
  done
  for id in 1 2 3; do
    until grep -q 'ready to serve' "$dir/etcd-$id.log"; do running "${servers[@]}" && sleep 0.2; done
  done
  "$peer" etcd --endpoints "${url}1,${url}2,${url}3" --records "$records" --seconds "$seconds" \
    --load-seconds-max $slow_load_seconds --workloads "load,$workloads"
  running "${servers[@]}"
}

for engine in "${engines[@]}"; do
  echo "measuring $engine" >&2
  mkdir "$dir/data"
  case $engine in
    coracle) coracle 1 "$workloads,block,restart,restart,restart" ;;
    coracle-tenth) records=$((records / 10 + 1)) coracle 1 restart,restart,restart ;;
    coracle-3) coracle 3 "$workloads,block,restart,restart,restart,rebuild" ;;
    fjall | lsm-tree) embedded "$engine" ;;
    redb) embedded redb --load-seconds-max $slow_load_seconds ;;
    rocksdb) rocksdb ;;
    etcd-3) etcd_cluster ;;
    *) fail "there is no engine \"$engine\"" ;;
  esac >"$results/$engine.json"
  clean
  sync
done

echo '| engine | records | load | A | B | C | D | E | F | MiB on disk after the load |'
echo '|---|---|---|---|---|---|---|---|---|---|'
for engine in "${engines[@]}"; do
  jq -r --arg engine "$engine" '. as $run
    | [$engine, .workloads[0].operations,
       (("load", "a", "b", "c", "d", "e", "f") as $name | [$run.workloads[] | select(.name == $name).per_second | round][0]),
       (.disk_bytes | if . then . / 1048576 | round else null end)]
    | "| \(map(. // "" | tostring) | join(" | ")) |"' "$results/$engine.json"
done

echo
echo '| store | serves again after a kill, s | rebuilt after, s | elections without a kill | turn p99.9 below, ms | resident MiB | store MiB | log MiB |'
echo '|---|---|---|---|---|---|---|---|'
for engine in "${engines[@]}"; do
  jq -r --arg engine "$engine" 'select(.phases)
    | def times($name): [.phases[] | select(.name == $name).recovery_seconds * 10 | round / 10] | map(tostring) | join(", ");
      [.phases[] | select(.recovery_seconds | not).nodes[]] as $steady
    | [$engine, times("restart"), times("rebuild"), ([$steady[].elections_won] | add), ([$steady[].turn_p999_us] | max / 1000),
       (("peak_resident_bytes", "store_bytes", "log_bytes") as $key | [.phases[].nodes[][$key]] | max / 1048576 | round)]
    | "| \(map(tostring) | join(" | ")) |"' "$results/$engine.json"
done
