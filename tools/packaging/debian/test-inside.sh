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

# TLS as in the manual, and a renewal without a restart.
new=(openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -noenc)
issue() { # common name
  "${new[@]}" -keyout node.key -out node.crt -days 365 -subj "/CN=$1" -CA ca.crt -CAkey ca.key \
    -addext basicConstraints=CA:FALSE -addext subjectAltName=DNS:db1,IP:127.0.0.1
  install -g coracle -m 640 ca.crt node.crt node.key /etc/coracle/
}
"${new[@]}" -keyout ca.key -out ca.crt -days 3650 -subj /CN=coracle-ca -addext keyUsage=keyCertSign
issue db1
sed -i '/^#\[tls\]/,$s/^#//' /etc/coracle/coracle.toml
runuser -u coracle -- coracle serve --config /etc/coracle/coracle.toml --check
systemctl restart coracle
REDISCLI_AUTH=secret answers hello --tls --cacert ca.crt get greeting
coraclectl --tls-ca ca.crt --tls-cert node.crt --tls-key node.key status
issue renewed
probe='openssl s_client -connect 127.0.0.1:6379 </dev/null 2>&1'
timeout 30 sh -c "until $probe | grep -q renewed; do sleep 0.2; done"

before=$(pid)
dpkg --purge coracle
for gone in "/proc/$before" /usr/bin/coracle /etc/coracle/coracle.toml; do test ! -e "$gone"; done
test -n "$(ls /var/lib/coracle)"
touch passed
