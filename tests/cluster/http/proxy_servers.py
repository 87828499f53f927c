"""Runs the proxy configurations of conf/ on loopback."""

import os
import socket
from pathlib import Path

CONF = Path(__file__).parents[3] / "conf"


def nginx(text: str, folder: Path, https: int, plain: int, gateway: int, website: int) -> list[str]:
    text = text.replace("listen 443 ssl;", f"listen 127.0.0.1:{https} ssl; listen 127.0.0.1:{plain};", 1)
    text = text.replace("listen 443 ssl;", f"listen 127.0.0.1:{gateway} ssl;", 1)
    text = text.replace("listen 443 ssl;", f"listen 127.0.0.1:{website} ssl;").replace("/etc/ssl/p2pfs", str(folder))
    kinds = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
    temporary = "".join(f"{kind}_temp_path {folder}/{kind};" for kind in kinds)
    user = "user root;" * (os.geteuid() == 0)  # the default group may not exist
    (folder / "nginx.conf").write_text(
        f"{user} daemon off; master_process off; pid {folder}/pid; error_log stderr; events {{}}\n"
        f"http {{ access_log off; {temporary}\n{text}}}"
    )
    return ["nginx", "-e", "stderr", "-p", str(folder), "-c", str(folder / "nginx.conf")]


def is_open(port: int) -> bool:
    with socket.socket() as sock:
        return sock.connect_ex(("127.0.0.1", port)) == 0
