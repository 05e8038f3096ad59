#!/usr/bin/env bash
# Installs, runs, upgrades and removes the package on a bare Debian that boots in a container without a network.
# Needs root, debootstrap and systemd-container on Debian. BIN is as for build.sh.
# With --install, it only downloads that Debian, into target/tools/debian.
set -euo pipefail
here=$(dirname "$(realpath "${BASH_SOURCE[0]}")")
[ "$(id -u)" -eq 0 ] || { echo "this test needs root" >&2; exit 1; }

# shellcheck disable=SC1091
. /etc/os-release
debian=$(realpath -m "$here/../../../target/tools/debian")
if [ ! -d "$debian" ]; then
  rm -rf --one-file-system "$debian.new"
  mkdir -p "$debian.new"
  debootstrap --variant=minbase --include=systemd,systemd-sysv,redis-tools,openssl "$VERSION_CODENAME" "$debian.new" |
    tail -3
  mv "$debian.new" "$debian"
fi
[ "${1:-}" != --install ] || exit 0

work=$(mktemp -d)
trap 'rm -rf --one-file-system "$work"' EXIT
root=$work/root
cp -a "$debian" "$root"
container=(systemd-nspawn --quiet --directory "$root" --private-network --register=no --console=pipe --link-journal=no)
[ -d /run/systemd/system ] || container+=(--keep-unit)

for revision in 1 2; do
  mv "$(COMPRESS=-Znone REVISION=0test$revision "$here/build.sh")" "$root/root/$revision.deb"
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
