# shellcheck shell=sh
# Runs before a removal, but not before an upgrade.
if [ -d /run/systemd/system ]; then
  systemctl stop coracle.service
  systemctl stop coracle-standby.service || true
fi
if command -v systemctl >/dev/null; then
  systemctl --quiet disable coracle.service || true
  systemctl --quiet disable coracle-standby.service || true
fi
