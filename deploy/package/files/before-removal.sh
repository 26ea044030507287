# shellcheck shell=sh
# Runs before a removal, but not before an upgrade.
if [ -d /run/systemd/system ]; then
  systemctl stop coracle.service
fi
if command -v systemctl >/dev/null; then
  systemctl --quiet disable coracle.service || true
fi
