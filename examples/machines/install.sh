#!/bin/sh
# Installs or updates the server on this machine, and returns when it is ready. Needs root and curl.
set -eu
cd "$(dirname "$0")"
command -v curl >/dev/null || { echo "install curl on this machine first" >&2; exit 1; }
# For a server in Node.js or Python, instead of the next line: rm -rf /opt/chat && cp -r app /opt/chat
install chat /usr/local/bin/
install -m 600 chat.env /etc/
install -m 644 chat.service /etc/systemd/system/
systemctl daemon-reload
systemctl enable chat
systemctl restart chat
ready=http://127.0.0.1:9001/readyz
# Gives up before a server that hears nothing from the others begins a cluster of its own, after two minutes.
if ! curl -fs -o /dev/null --retry 90 --retry-delay 1 --retry-connrefused $ready; then
  # The server says why it is not ready, or the log why it does not run.
  curl -sS $ready || journalctl -u chat -n 20 --no-pager
  exit 1
fi
