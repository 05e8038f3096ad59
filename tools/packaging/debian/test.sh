#!/usr/bin/env bash
# Installs, runs, upgrades and removes the package on a bare Debian that boots in a container without a network.
# Needs root, debootstrap and systemd-container on Debian, and says SKIPPED without. BIN is as for build.sh.
set -euo pipefail
here=$(dirname "$(realpath "${BASH_SOURCE[0]}")")
skip() {
  echo "SKIPPED: $1"
  printf 'tools/packaging/debian/test.sh\t%s\n' "$1" >>"${CORACLE_SKIPPED_FILE:-/dev/null}"
  exit 0
}

# shellcheck disable=SC1091
. /etc/os-release
[ "$ID" = debian ] && [ "$(id -u)" -eq 0 ] || skip "it needs root on Debian"
for tool in debootstrap systemd-nspawn dpkg-shlibdeps; do
  command -v $tool >/dev/null || skip "$tool is not installed"
done

work=$(mktemp -d)
trap 'rm -rf --one-file-system "$work"' EXIT
root=$work/root
debootstrap --variant=minbase --include=systemd,systemd-sysv,redis-tools,openssl "$VERSION_CODENAME" "$root" >"$work/log" 2>&1 ||
  skip "debootstrap has failed: $(tail -1 "$work/log")"
container=(systemd-nspawn --quiet --directory "$root" --private-network --register=no --console=pipe --link-journal=no)
[ -d /run/systemd/system ] || container+=(--keep-unit)
"${container[@]}" true >"$work/log" 2>&1 </dev/null || skip "no container can run here: $(tail -1 "$work/log")"

for revision in 1 2; do
  mv "$(REVISION=0test$revision "$here/build.sh")" "$root/root/$revision.deb"
done
cp "$here/test-inside.sh" "$root/root/"
cat >"$root/etc/systemd/system/test.service" <<END
[Unit]
SuccessAction=poweroff
FailureAction=poweroff
[Service]
Type=oneshot
WorkingDirectory=/root
ExecStart=/bin/bash test-inside.sh
StandardOutput=file:/root/log
END
timeout 600 "${container[@]}" --boot -- --unit=test.service >"$work/log" 2>&1 </dev/null || true
[ -e "$root/root/passed" ] || { cat "$work/log" "$root/root/log"; exit 1; }
echo "the package was installed, run, upgraded and removed"
