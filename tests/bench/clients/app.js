// The backends. They note each request and message for /seen/CLIENT in the file `seen`.
const crypto = require("crypto");
const fs = require("fs");
const http = require("http");

const WEBSOCKET_GUID = "258EAFA5-E914-47DA-95CA-C5AB0DC85B11";
const CLOSE_OPCODE = 0x88;
const TEXT_FRAME = Buffer.from([0x81, 1, 120]);

function note(request) {
  const client = decodeURIComponent(request.url.split("/")[2]);
  fs.appendFileSync("seen", `${client}\t${Date.now() / 1000}\t${request.socket.remoteAddress}\n`);
}

function respond(request, response) {
  if (request.url.startsWith("/seen/")) note(request);
  const status = request.url === "/failed" && !fs.existsSync("failed") ? 404 : 200;
  response.writeHead(status, { "content-type": "text/html", "access-control-allow-origin": "*" });
  response.end(request.url === "/page" ? fs.readFileSync("page.html") : "");
}

function upgrade(request, socket) {
  const key = request.headers["sec-websocket-key"] + WEBSOCKET_GUID;
  const accept = crypto.createHash("sha1").update(key).digest("base64");
  socket.write("HTTP/1.1 101 OK\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n");
  socket.write(`Sec-WebSocket-Accept: ${accept}\r\n\r\n`);
  socket.on("error", () => {});
  socket.on("data", (bytes) => {
    if (bytes[0] === CLOSE_OPCODE) return socket.end();
    note(request);
    socket.write(TEXT_FRAME);
  });
}

for (const port of [8000, 8001]) http.createServer(respond).on("upgrade", upgrade).listen(port);
