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
# A password alone would leave the other ports open.
check() { runuser -u coracle -- coracle serve --config /etc/coracle/coracle.toml --check; }
[[ "$(check 2>&1 || true)" = *"gives data without a credential"* ]]
sed -i 's/^#insecure/insecure/' /etc/coracle/coracle.toml
systemctl restart coracle
answers "NOAUTH Authentication required." get greeting
REDISCLI_AUTH=secret answers hello get greeting

# TLS as in the manual, and a renewal without a restart.
issue() { # host
  coraclectl certs certs --node "$1"
  install -g coracle -m 640 certs/"$1"/* /etc/coracle/
}
issue db1
sed -i -e '/^insecure/d' -e '/^#\[tls\]/,$s/^#//' /etc/coracle/coracle.toml
check
systemctl restart coracle
REDISCLI_AUTH=secret answers hello --tls --cacert certs/operator/ca.crt get greeting
coraclectl --tls-dir certs/operator status
issue renewed
probe='openssl s_client -connect 127.0.0.1:6379 </dev/null 2>&1'
timeout 30 sh -c "until $probe | grep -q renewed; do sleep 0.2; done"

before=$(pid)
dpkg --purge coracle
for gone in "/proc/$before" /usr/bin/coracle /etc/coracle/coracle.toml; do test ! -e "$gone"; done
test -n "$(ls /var/lib/coracle)"
touch passed
