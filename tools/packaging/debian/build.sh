#!/usr/bin/env bash
# Builds target/debian/coracle_VERSION_ARCH.deb and prints its path. Needs dpkg-dev.
#
#   BIN       directory with the three programs, if they are built already
#   REVISION  Debian revision of the package [default: 1]
#   COMPRESS  compression options of dpkg-deb [default: -Zxz -z1]
#   DEBFULLNAME, DEBEMAIL  its maintainer
set -euo pipefail
here=$(dirname "$(realpath "${BASH_SOURCE[0]}")")
[ -z "${BIN:-}" ] || BIN=$(realpath "$BIN")
cd "$here/../../.."
command -v dpkg-shlibdeps >/dev/null || { echo "dpkg-shlibdeps is missing: apt-get install dpkg-dev" >&2; exit 1; }

target=$(realpath -m "${CARGO_TARGET_DIR:-target}")
# Without its default features, coracle-tools has only coraclectl.
crates=(-p coracle-server -p coracle-tools -p coracle-server-bench --no-default-features --features coracle/default)
[ -n "${BIN:-}" ] || cargo build --locked --profile dist "${crates[@]}"
bin=${BIN:-$target/dist}
version=$("$bin/coracle" --version | cut -d' ' -f2)-${REVISION:-1}
architecture=$(dpkg --print-architecture)
maintainer="${DEBFULLNAME:-Coracle} <${DEBEMAIL:-packages@coracle.invalid}>"

umask 022
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
root=$work/debian/coracle
share=$root/usr/share
doc=$share/doc/coracle
put() { mkdir -p "$(dirname "$1")" && cat >"$1"; }

for program in coracle coraclectl coracle-bench; do
  install -D -t "$root/usr/bin" "$bin/$program"
  strip --strip-debug "$root/usr/bin/$program" # flame graphs need the symbols
  "$bin/$program" generate man "$share/man/man1"
  "$bin/$program" generate completions bash | put "$share/bash-completion/completions/$program"
  "$bin/$program" generate completions zsh | put "$share/zsh/vendor-completions/_$program"
  "$bin/$program" generate completions fish | put "$share/fish/vendor_completions.d/$program.fish"
done
install -Dm644 -t "$root/lib/systemd/system" "$here/coracle.service"
install -Dm644 -t "$root/etc/coracle" "$here/coracle.toml"
install -Dm644 -t "$share/coracle" tools/monitoring/*
install -Dm644 -t "$doc" docs/*.md CHANGELOG.md "$here/copyright"
install -D -t "$root/DEBIAN" "$here"/{postinst,prerm,postrm}
echo /etc/coracle/coracle.toml >"$root/DEBIAN/conffiles"
printf 'coracle (%s) unstable; urgency=medium\n\n  * See the upgrade notes in CHANGELOG.md.\n\n -- %s  %s\n' \
  "$version" "$maintainer" "$(date -R)" >"$doc/changelog.Debian"

# The programs contain other crates, whose notices have to travel with them.
cargo tree --locked "${crates[@]}" --edges normal --prefix none --format '{p} {l}' | grep -v '^coracle\|(\*)$' | sort -u |
  while read -r name number licence; do
    printf '\n==== %s %s %s\n\n' "$name" "$number" "$licence"
    for source in "${CARGO_HOME:-$HOME/.cargo}"/registry/src/*/"$name-${number#v}"; do
      [ ! -d "$source" ] || find "$source" -maxdepth 2 -type f \( -iname 'licen[cs]e*' -o -iname 'notice*' \) -exec cat {} +
    done
  done >"$doc/third-party-licences"
install -m644 LICENSE-MIT "$doc"
gzip -9n "$share"/man/man1/* "$doc"/{changelog.Debian,third-party-licences}

cd "$work"
touch debian/control
libraries=$(dpkg-shlibdeps -O "$root"/usr/bin/* | cut -d= -f2-)
cat >"$root/DEBIAN/control" <<END
Package: coracle
Version: $version
Architecture: $architecture
Maintainer: $maintainer
Installed-Size: $(du -sk "$root" | cut -f1)
Depends: $libraries, passwd
Suggests: redis-tools
Section: database
Priority: optional
Description: replicated, durable key-value server for Redis Cluster clients
 Coracle shards its keys over Raft groups and acknowledges a write when a
 majority has it on disk. The package has the server, the administration
 tool coraclectl and the load tester coracle-bench.
END
mkdir -p "$target/debian"
package=$target/debian/coracle_${version}_$architecture.deb
dpkg-deb --root-owner-group ${COMPRESS:--Zxz -z1} --build "$root" "$package" >&2
echo "$package"
