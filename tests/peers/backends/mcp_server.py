"""A server of the Model Context Protocol from the official Python SDK, with both transports."""

import uvicorn
from mcp.server.mcpserver import MCPServer

from tests.peers.backends.arguments import parse_arguments

if __name__ == "__main__":
    arguments = parse_arguments()
    server = MCPServer(arguments.name, log_level="WARNING")
    app = server.streamable_http_app()
    app.routes.extend(server.sse_app().routes)
    uvicorn.run(app, host="127.0.0.1", port=arguments.port, log_level="warning")
