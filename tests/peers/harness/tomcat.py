"""Debian's Tomcat with its default limits, for HTTP/1.1 and HTTP/2 at one address."""

from collections.abc import Mapping
from pathlib import Path

import pytest

from tests.peers.harness.backends import Backend, require, tool
from tests.peers.harness.ports import free_port

HOME = Path("/usr/share/tomcat10")
SERVICE = """
<Service name="e{port}">
  <Connector address="127.0.0.1" port="{port}" {connector}>
    <UpgradeProtocol className="org.apache.coyote.http2.Http2Protocol"/>
  </Connector>
  <Engine name="e{port}" defaultHost="localhost" jvmRoute="{route}">
    <Host name="localhost" appBase="webapps">
      <Context path="" docBase="ROOT"><JarScanner scanClassPath="false"/></Context>
    </Host>
  </Engine>
</Service>
"""
WEB = """
<web-app xmlns="https://jakarta.ee/xml/ns/jakartaee" version="6.0">
  <servlet>
    <servlet-name>jsp</servlet-name>
    <servlet-class>org.apache.jasper.servlet.JspServlet</servlet-class>
  </servlet>
  <servlet-mapping><servlet-name>jsp</servlet-name><url-pattern>*.jsp</url-pattern></servlet-mapping>
</web-app>
"""


def tomcat(
    folder: Path,
    pages: Mapping[str, str],
    routes: Mapping[str, int] | None = None,
    *,
    connector: str = "",
) -> Backend:
    """Return a server for these JSP `pages`, by their names; Tomcat compiles them itself.

    `routes` has the port for each `jvmRoute`, if there are to be several engines. `connector` has
    further attributes of the `Connector`.
    """
    require("java")
    if not (HOME / "bin/bootstrap.jar").exists():
        pytest.skip("tomcat10-common is not installed")
    routes = routes or {"only": free_port()}
    services = "".join(
        SERVICE.format(route=route, port=port, connector=connector)
        for route, port in routes.items()
    )
    files = {f"webapps/ROOT/{name}": text for name, text in pages.items()} | {
        "conf/server.xml": f'<Server port="-1">{services}</Server>',
        "conf/web.xml": WEB,
        "conf/catalina.properties": f"common.loader={HOME}/lib/*.jar",
    }
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text.strip())
    argv = [
        tool("java"),
        *("-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-XX:-UsePerfData"),  # For a quick start.
        *("-cp", f"{HOME}/bin/bootstrap.jar:{HOME}/bin/tomcat-juli.jar"),
        *(f"-Dcatalina.home={HOME}", f"-Dcatalina.base={folder}"),
        "org.apache.catalina.startup.Bootstrap",
    ]
    return Backend("tomcat", argv, folder, [*routes.values()][-1])
