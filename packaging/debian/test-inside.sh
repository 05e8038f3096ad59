#!/usr/bin/env bash
# The part of test.sh that runs in the container.
set -euxo pipefail
trap 'journalctl --no-pager -u coracle' ERR
pid() { systemctl show --value --property MainPID coracle; }
answers() { # expected reply, command
  for _ in {1..300}; do
    [ "$(redis-cli "${@:2}")" != "$1" ] || return 0
    sleep 0.1
  done
  return 1
}

dpkg --install 1.deb
test -s /usr/share/man/man1/coracle-serve.1.gz
systemctl enable --now coracle
answers OK set greeting hello
coraclectl backup backup
test "$(stat -c %U "/proc/$(pid)")" = coracle
test -n "$(find "/proc/$(pid)/fd" -lname '*io_uring*')"

systemctl kill --kill-whom=main --signal KILL coracle
answers hello get greeting

# An upgrade keeps the process, the configuration and the data.
echo secret >/etc/coracle/password
sed -i 's/^#requirepass_file/requirepass_file/' /etc/coracle/coracle.toml
before=$(pid)
dpkg --install 2.deb
test "$(pid)" = "$before"
systemctl restart coracle
answers "NOAUTH Authentication required." get greeting
REDISCLI_AUTH=secret answers hello get greeting

before=$(pid)
dpkg --purge coracle
for gone in "/proc/$before" /usr/bin/coracle /etc/coracle/coracle.toml; do test ! -e "$gone"; done
test -n "$(ls /var/lib/coracle)"
touch passed
