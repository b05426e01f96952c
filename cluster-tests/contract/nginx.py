"""Starts nginx with the settings of `docs/load-balancers.md`."""

import re
import shutil
import tempfile
from pathlib import Path

import pytest
from harness import REPOSITORY, WebServer, at_end, free_port

needs_nginx = pytest.mark.skipif(not shutil.which("nginx"), reason="nginx")


def nginx(*addresses, via=None, keeps_alive=False):
    """With `via`, all requests of a session but its handshake go to that address."""
    folder = tempfile.mkdtemp()
    at_end(shutil.rmtree, folder)
    port = free_port()
    site = re.search(r"```nginx\n(.*?)```", (REPOSITORY / "docs/load-balancers.md").read_text(), re.DOTALL)[1]
    servers = "".join(f"server {address} fail_timeout=1s;" for address in addresses)
    site = re.sub(r"(  server 10\..*\n)+", servers + "keepalive 16;" * keeps_alive, site)
    site = re.sub(r"(  listen .*\n)+", f"listen 127.0.0.1:{port};", site)
    if keeps_alive:
        site = site.replace("'' close", "'' ''")
    if via:
        site = site.replace("http://chat", "http://$target") + f"map $arg_sid $target {{ default {via}; '' chat; }}"
    paths = "".join(f"{name}_temp_path {folder};" for name in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
    settings = Path(folder, "nginx.conf")
    settings.write_text(f"daemon off; master_process off; pid {folder}/pid; events {{}} http {{ access_log off; {paths} {site} }}")
    return WebServer("nginx", "-e", "stderr", "-c", settings, port=port).wait_until_listening()
