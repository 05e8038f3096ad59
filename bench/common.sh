# shellcheck shell=bash
# Settings and functions that the measuring scripts share. Changes to the root of the repository.
# BIN is the directory with coracle and coracle-bench, either absolute or relative to that root.
set -euo pipefail
shopt -s inherit_errexit
cd "$(dirname "${BASH_SOURCE[0]}")/.."
bin=$(realpath -m "${BIN:-target/release}")

fail() { echo "${0##*/}: $*" >&2; exit 1; }
need() { # programs
  local program
  for program; do command -v "$program" >/dev/null || fail "$program is missing: see \"Needs\" in this script"; done
}
positive() { # arguments of the script
  local number
  for number; do [[ $number =~ ^[1-9][0-9]*$ ]] || fail "expected a positive whole number, not \"$number\""; done
}
running() { # process ids
  local pid
  for pid; do kill -0 "$pid" 2>/dev/null || fail "the server with process id $pid has exited"; done
}

# Runs a benchmark and prints its JSON. Fails if the benchmark fails or its result is not valid. Keeps files in $dir.
checked() { # a jq condition for a valid result, then the command
  rm -f "${dir:?}/run.json"
  if ! "${@:2}" --json "$dir/run.json" >"$dir/run.log" 2>&1 || ! jq -en "input | $1" "$dir/run.json" >/dev/null; then
    cat "$dir/run.log" >&2
    fail "this run failed or had errors: ${*:2}"
  fi
  cat "$dir/run.json"
}
checked_load() { checked '.ok > 0 and .errors == {} and .unfinished == 0' "$bin/coracle-bench" load "$@"; }

# Kills the servers that the script has started, and removes their data.
stop_servers() {
  local pid
  for pid in $(jobs -p); do { kill -9 "$pid" && wait "$pid"; } 2>/dev/null || true; done
  rm -rf "${dir:?}/data"
}
# Creates $dir, which is removed at the end together with the servers.
scratch() { # its parent
  dir=$(realpath "$(mktemp -d "${1:-${TMPDIR:-/tmp}}/coracle-bench-XXXXXX")")
  trap 'stop_servers; rm -rf "$dir"' EXIT
}
# Starts a node in the background. Node N serves clients on the base port + 10 N.
serve() { # base port, number of nodes, id, then arguments
  local id members=()
  for id in $(seq "$2"); do members+=(--member "$id=127.0.0.1:$(($1 + 10 * id)),127.0.0.1:$(($1 + 10 * id + 1000))"); done
  "$bin/coracle" serve --id "$3" --data-dir "$dir/data/$1-$3" --cores 1 --no-admin --log error "${members[@]}" "${@:4}" &
}
await_line() { # a text, the log of the server that was started last
  until grep -qs "$1" "$2"; do running $! && sleep 0.05; done
}
median() { sort -n "$@" | awk '{ line[NR] = $0 } END { if (NR) print line[int((NR + 1) / 2)] }'; }
