#!/usr/bin/env bash
# Lints all Python code, builds the wheel, installs it in a virtual environment, and tests it there
# unless the argument is --no-tests. --only-tests tests the installed wheel, and --install only installs the tools.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
work=$PWD/target/python
[ -x "$work/bin/pip" ] || python3 -m venv "$work"
export PATH="$work/bin:$PATH" PIP_DISABLE_PIP_VERSION_CHECK=1 PYTHONDONTWRITEBYTECODE=1
run_tests() {
  # The tests call these programs. With `--workspace`, they share the build of the other tests.
  cargo build --quiet --locked --workspace --example payments --example payments_caller
  exec pytest --quiet -p no:cacheprovider python/tests
}
[ "${1:-}" != --only-tests ] || run_tests
pip install --quiet maturin mypy pytest ruff
[ "${1:-}" != --install ] || exit 0

ruff check --no-cache .
ruff format --no-cache --check .
mypy --strict --cache-dir "$work/mypy" python/coracle python/examples bench/python_calls.py tools/server/src/testdata bench/rolling_restart.py

rm -rf "$work/wheels"
maturin build --quiet --locked --profile dev --features coracle-test-features --manifest-path python/Cargo.toml --out "$work/wheels"
pip install --quiet --force-reinstall "$work"/wheels/*.whl
[ "${1:-}" = --no-tests ] || run_tests
