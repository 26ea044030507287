# shellcheck shell=sh
# Runs after a removal. The data, the audit log, credentials and the user that owns them stay.
if [ -d /run/systemd/system ]; then
  systemctl daemon-reload || true
fi
if [ -d /var/lib/coracle ]; then
  echo 'coracle: the data stays in node.data_dir, by default /var/lib/coracle'
fi
