"""Real servers with the same pages, of which some are to be closed; and a login service.

`python -m tests.peers.spellings.servers` runs the one that uses Werkzeug.
"""

import json
import logging
import posixpath
from pathlib import Path
from urllib.parse import unquote

from flask import Flask, request, send_from_directory

from tests.peers.backends.arguments import parse_arguments
from tests.peers.harness import backends, socketio
from tests.peers.harness.apache import apache
from tests.peers.harness.backends import Backend
from tests.peers.harness.child import PYTHON
from tests.peers.harness.ports import free_port
from tests.peers.harness.tomcat import tomcat
from tests.peers.spellings.generator import CLOSED_FILES, CLOSED_FOLDERS, CLOSED_PAGES, OPEN_PAGES

CLOSED = "CLOSED"
PAGES = dict.fromkeys(CLOSED_PAGES, CLOSED) | dict.fromkeys(OPEN_PAGES, "open")

NGINX = """
server {{
    listen 127.0.0.1:{port};
    add_header X-Target $request_uri always;
    log_not_found off;
    location / {{ {location}; }}
}}
"""
TOMCAT_FILES = """
<web-app xmlns="https://jakarta.ee/xml/ns/jakartaee" version="6.0">
  <servlet>
    <servlet-name>files</servlet-name>
    <servlet-class>org.apache.catalina.servlets.DefaultServlet</servlet-class>
  </servlet>
  <servlet-mapping><servlet-name>files</servlet-name><url-pattern>/</url-pattern></servlet-mapping>
</web-app>
"""
LENIENT_TOMCAT = 'encodedSolidusHandling="decode" allowBackslash="true" relaxedPathChars="\\"'


def start_servers(root: Path) -> dict[str, Backend]:
    """Start the servers; `root / "files"` has their pages."""
    files = root / "files"
    for name, text in PAGES.items():
        (files / name).parent.mkdir(parents=True, exist_ok=True)
        (files / name).write_text(text)

    java_pages = PAGES | {"WEB-INF/web.xml": TOMCAT_FILES}
    servers = {
        "nginx": _nginx("nginx", root, f"root {files}"),
        "apache": apache(root, [], "AllowEncodedSlashes On\nLogLevel crit"),
        "tomcat": tomcat(root / "tomcat", java_pages),
        "lenient-tomcat": tomcat(root / "lenient", java_pages, connector=LENIENT_TOMCAT),
        "express": _express(root / "express", files),
        "werkzeug": _werkzeug(root / "werkzeug", files),
    }
    # With the final slash, nginx passes on the path as it has read it.
    to_tomcat = f"proxy_pass http://127.0.0.1:{servers['tomcat'].port}/"
    servers["nginx-then-tomcat"] = _nginx("chain", root, to_tomcat)
    backends.start(list(servers.values()))
    return servers


def _nginx(name: str, root: Path, location: str) -> Backend:
    port = free_port()
    return backends.nginx_with(NGINX.format(port=port, location=location), name, root, port)


def _express(folder: Path, files: Path) -> Backend:
    socketio.install()
    folder.mkdir()
    port = free_port()
    script = socketio.FOLDER / "closed_pages.mjs"
    closed = map(json.dumps, (CLOSED_FOLDERS, CLOSED_FILES))
    argv = ["node", str(script), str(port), str(files), *closed]
    return Backend("express", argv, folder, port)


def _werkzeug(folder: Path, files: Path) -> Backend:
    folder.mkdir()
    port = free_port()
    argv = [
        PYTHON,
        "-m",
        __name__,
        "--name",
        "werkzeug",
        "--port",
        str(port),
        "--files",
        str(files),
    ]
    return Backend("werkzeug", argv, folder, port)


def _application(files: str) -> Flask:
    application = Flask(__name__)
    for folder in CLOSED_FOLDERS:
        application.add_url_rule(f"/{folder}/<path:rest>", folder, lambda rest: CLOSED)

    @application.get("/<path:name>")
    def file(name: str):
        return send_from_directory(files, unquote(name))  # Flask has decoded it once already.

    @application.get("/admits-nobody")
    def admits_nobody():
        return "", 401

    @application.get("/admits-by-path")
    def admits_by_path():
        """Judge the decoded and cleaned path, as Authelia does with rules that ignore case."""
        path = posixpath.normpath(unquote(request.headers["X-Forwarded-Uri"])).strip("/").lower()
        closed = (each.lower() for each in CLOSED_FOLDERS + CLOSED_FILES)
        is_closed = any(f"{path}/".startswith(f"{each}/") for each in closed)
        return "", 403 if is_closed else 204

    return application


if __name__ == "__main__":
    arguments = parse_arguments(files=None)
    logging.disable()
    _application(arguments.files).run("127.0.0.1", arguments.port)
