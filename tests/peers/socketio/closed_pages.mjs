// Express with closed pages, for tests/peers/spellings. It finds them in several common ways.
// Arguments: the port, the folder of files, and the closed folders and files as JSON.
import express from "express";

const [port, files, closedFolders, closedFiles] = process.argv.slice(2);
const closed = JSON.parse(closedFolders).map((folder) => `/${folder}/`);
const app = express();

// The router ignores case and a final slash, and answers HEAD with the handler for GET.
const literal = (name) => `/${name.replace(/[:+]/g, "\\$&")}`;
const send = (request, response) => response.send("CLOSED");
app.use(JSON.parse(closedFolders).map(literal), send);
app.get(JSON.parse(closedFiles).map(literal), send);
app.use((request, response, next) => {
  const { pathname } = new URL(request.url, "http://localhost");
  return closed.some((folder) => pathname.startsWith(folder)) ? response.send("CLOSED") : next();
});
app.use(express.static(files));
app.use((error, request, response, next) => response.sendStatus(400));
app.listen(Number(port), "127.0.0.1");
