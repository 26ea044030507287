# shellcheck shell=sh
# Runs after an installation or upgrade. It never starts or restarts a node: an upgrade of many
# machines at once would cost the quorum.
getent group coracle >/dev/null || groupadd --system coracle
getent passwd coracle >/dev/null || useradd --system --gid coracle --no-create-home \
  --home-dir /var/lib/coracle --shell /usr/sbin/nologin --comment 'Coracle node' coracle
# The package does not own the settings, so an upgrade neither replaces them nor asks about them.
if [ ! -e /etc/coracle/coracle.toml ]; then
  install -D -m 0644 /usr/share/coracle/coracle.toml /etc/coracle/coracle.toml
fi
if [ -d /run/systemd/system ]; then
  systemctl daemon-reload || true
  if systemctl --quiet is-active coracle.service; then
    echo 'coracle: the node keeps running the program that it started with. On one node at a time, run:'
    echo '  systemctl restart coracle && coracle doctor --wait 5m'
  fi
fi
